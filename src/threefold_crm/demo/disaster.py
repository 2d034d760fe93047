"""Acts 4 to 6: the disaster, the recovery to the last change, and a recovery to the moment before the mistake."""

from __future__ import annotations

import asyncio
import shutil
import signal
from datetime import datetime
from functools import partial

from psycopg.conninfo import make_conninfo

from threefold.kernel.errors import Unavailable
from threefold.postgres.server.process import Server
from threefold_crm.demo.judge import LedgerVerdict, judge, read_base
from threefold_crm.demo.ledger import read_ledger
from threefold_crm.demo.protected import Mistake
from threefold_crm.demo.team import PictureUpdater
from threefold_crm.demo.world import PRIMARY, World
from threefold_crm.edge.device_client import DeviceClient

RECOVERED = ("recovered", "before-the-mistake")
_EMPLOYEE = "ada@threefold.example"


async def destroy_site(world: World, watch: PictureUpdater) -> float:
    """Act 4. Returns when the disaster happened, on the monotonic clock."""
    narrator = world.narrator
    narrator.act(
        4,
        "The disaster",
        "At the same moment the primary is killed (kill -9) and its data folder deleted, and S2 is killed and its disk "
        "wiped, without any warning. S1, S3 and the ledger are left.",
    )
    if watch.leader is not None:
        world.outcome.puts = dict(watch.leader.puts_per_store)
    destroyed_at = await asyncio.to_thread(_destroy, world)
    narrator.say("the primary and S2 are destroyed")
    await world.team.wait_until_disconnected()
    narrator.say(
        f"{len(world.team.acks):,} changes were confirmed before the connections broke",
        acked=len(world.team.acks),
    )
    return destroyed_at


def _destroy(world: World) -> float:
    world.gone |= {PRIMARY, "S2"}
    world.signal("S2", signal.SIGKILL)
    world.stack.primary.server.kill()
    destroyed_at = world.clock.monotonic()
    for folder in (world.home.primary, world.home.storage("S2")):
        shutil.rmtree(folder)
    return destroyed_at


async def recover_latest(world: World, destroyed_at: float, port: int) -> None:
    narrator, outcome = world.narrator, world.outcome
    narrator.act(
        5,
        "Recovery from S1 and S3",
        "threefold recover reads the snapshot and the log from the two remaining stores. PostgreSQL replays up to the "
        "last acknowledged change. The ledger is then compared with the database, row by row and column by column.",
    )
    arguments = ["--into", str(world.home.folder / RECOVERED[0]), "--start", "--port", str(port), "--production"]
    outcome.recovery = await world.run_step("recovering", world.stack.run("recover", *arguments, "--no-service"))
    await asyncio.to_thread(_write, world, port)
    outcome.writable_seconds = world.clock.monotonic() - destroyed_at
    narrator.say(f"the CRM accepts changes again, {outcome.writable_seconds:.1f} s after the disaster", port=port)
    outcome.latest = verdict = await world.run_step("comparing with the ledger", asyncio.to_thread(_judge, world, port))
    narrator.say(_describe(verdict), acked=verdict.acked, lost=verdict.lost_changes)
    outcome.stored_bytes = await asyncio.to_thread(_stored, world)


def _write(world: World, port: int) -> None:
    """Check that the database accepts a change, and roll it back, so that the ledger stays valid."""
    with world.database(port) as connection:
        done = connection.execute("UPDATE crm.products SET version = version + 1")
        if not done.rowcount:
            raise Unavailable("the recovered database has no products to change")
        connection.rollback()


def _judge(world: World, port: int, until: datetime | None = None) -> LedgerVerdict:
    with world.database(port) as connection:
        return judge(connection, read_ledger(world.ledger), read_base(world.base), until)


def _describe(verdict: LedgerVerdict) -> str:
    if verdict.exact:
        return (
            f"{verdict.acked:,} changes were acknowledged, 0 are lost; all {sum(verdict.rows.values()):,} rows of "
            f"{len(verdict.rows)} tables are exactly as confirmed"
        )
    wrong = [*verdict.lost, *verdict.altered, *verdict.unexplained]
    return f"confirmed changes were lost: {len(wrong)} rows differ, the first: {wrong[0]}"


async def open_crm(world: World, destroyed_at: float, port: int) -> None:
    """The second half of act 5: open the CRM on the recovered database, as an employee would."""
    crm, narrator, outcome = world.home.settings.crm, world.narrator, world.outcome
    if crm is None:
        return
    recovered = {
        "THREEFOLD_CRM__DSN": make_conninfo(crm.dsn, port=port),
        "THREEFOLD_CRM__SITE": "the recovery site",
    }
    narrator.doing("starting the CRM on the recovered database")
    await world.stack.start_crm(recovered)
    invited = await world.stack.run("crm invite", _EMPLOYEE, "--name", "Ada Okafor", environment=recovered)
    visitor = DeviceClient(crm.public_url, world.clock)
    await asyncio.to_thread(visitor.enrol, invited["link"], "a new laptop")
    page = await asyncio.to_thread(partial(visitor.ask, "GET", "/queue", accept="text/html"))
    outcome.crm_seconds = world.clock.monotonic() - destroyed_at
    queue = (await asyncio.to_thread(visitor.ask, "GET", "/api/v1/queue?limit=4")).json()["items"]
    narrator.say(
        f"the CRM's pages are available {outcome.crm_seconds:.1f} s after the disaster, at {crm.public_url}; "
        "an employee enrols a new laptop and sees the queue:",
        url=crm.public_url,
        page_bytes=len(page.body),
    )
    for case in queue:
        narrator.say(f"    {case['subject']}   ({case['status']}, priority {case['priority']})")
    again = await world.stack.run("crm invite", _EMPLOYEE, "--again", environment=recovered)
    outcome.crm = {"url": crm.public_url, "link": again["link"], "queue": queue}


async def recover_contacts(world: World, mistake: Mistake, port: int) -> None:
    narrator, outcome = world.narrator, world.outcome
    narrator.act(
        6,
        "The contacts are recovered",
        "A second recovery from the same stores, to the moment before the contacts were deleted. It runs next to the "
        "first one, so no newer work is lost by looking at it.",
    )
    into = str(world.home.folder / RECOVERED[1])
    arguments = ["--to", str(mistake.before), "--into", into, "--start", "--port", str(port)]
    outcome.before = await world.run_step(
        "recovering to " + str(mistake.before), world.stack.run("recover", *arguments)
    )
    outcome.before_verdict = verdict = await world.run_step(
        "comparing with the ledger", asyncio.to_thread(_judge, world, port, mistake.at)
    )
    outcome.contacts_back = await asyncio.to_thread(_found, world, port, mistake)
    state = "each one unchanged" if verdict.exact else _describe(verdict)
    narrator.say(
        f"{outcome.contacts_back:,} of {len(mistake.contacts):,} contacts are recovered, {state}",
        port=port,
        contacts=outcome.contacts_back,
    )


def _found(world: World, port: int, mistake: Mistake) -> int:
    with world.database(port) as connection:
        present = {row[0] for row in connection.execute("SELECT id::text FROM crm.contacts")}
    return len(present & mistake.contacts)


def _stored(world: World) -> dict[str, int]:
    """The disk space that each store uses, as du counts it."""
    return {
        name: sum(path.stat().st_blocks * 512 for path in world.home.storage(name).rglob("*") if path.is_file())
        for name in world.stores()
        if world.home.storage(name).exists()
    }


def stop_recovered(world: World) -> None:
    """Stop the recovered servers. They are separate processes and would keep running."""
    for name in RECOVERED:
        server = Server(world.stack.primary.server.binaries, world.home.folder / name, 0)
        server.kill()
