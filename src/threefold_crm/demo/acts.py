"""The six acts of `threefold demo`, which `play` runs in order.

In acts 1 to 3, protection begins, a storage server stops responding, and a user deletes all contacts. Acts 4 to 6 are
the disaster, the recovery to the last change, and a recovery to the moment before the mistake.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from psycopg.conninfo import make_conninfo

from threefold.host.init.create import create_home, free_ports, random_ports
from threefold.host.up.stack import Stack
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.process import Server
from threefold.protect.components import open_parts
from threefold.settings.home import Home
from threefold_crm.demo.judge import LedgerVerdict, judge, read_base, save_base
from threefold_crm.demo.ledger import GONE, LedgerWriter, Row, read_ledger
from threefold_crm.demo.narrator import DemoOutcome, Narrator, Throughput
from threefold_crm.demo.team import CLIENTS, PictureUpdater, Team
from threefold_crm.demo.world import PRIMARY, World
from threefold_crm.edge.device_client import DeviceClient
from threefold_crm.sample.generator import load

_HEALTHY_S = 8.0
_STOPPED_S = 8.0
_AFTER_DELETION_S = 4.0
_FILL_TIMEOUT_S = 120.0

RECOVERED = ("recovered", "before-the-mistake")
_EMPLOYEE = "ada@threefold.example"


@dataclass(frozen=True, slots=True)
class Mistake:
    """The deletion of act 3, and the moment before it."""

    before: Lsn
    at: datetime
    contacts: frozenset[str]  # ids of the deleted contacts


async def start_protection(world: World) -> None:
    narrator, stack, outcome = world.narrator, world.stack, world.outcome
    narrator.act(
        1,
        "Protection begins",
        "Three storage servers, a PostgreSQL and the protection service start as separate processes. From then on "
        "PostgreSQL confirms a save only when it is on two of the three storage servers.",
    )
    await world.run_step("starting three storage servers", stack.start_stores())
    await world.run_step("creating a PostgreSQL and starting it", stack.start_primary())
    await world.run_step(
        "starting the protection service: it probes the stores and begins the log", stack.start_protect()
    )
    binaries = stack.primary.server.binaries
    outcome.postgresql = binaries.version
    narrator.say(
        f"S1, S2, S3, PostgreSQL {binaries.version} and the protection service run", processes=world.processes()
    )

    counts, size = await world.run_step("loading sample data into the CRM", asyncio.to_thread(_load, world))
    outcome.rows_loaded, outcome.database_bytes = sum(counts.values()), size
    narrator.say(
        f"{outcome.rows_loaded:,} rows of accounts, contacts, queries, requests and interactions are loaded",
        rows=counts,
    )
    outcome.snapshot = await world.run_step("taking a snapshot into the stores", stack.run("snapshot"))
    narrator.say(
        f"the first snapshot is in all three stores ({outcome.snapshot['bytes'] / 1e6:.0f} MB, "
        f"{outcome.snapshot['bytes_sent'] / 1e6:.0f} MB compressed and encrypted)"
    )


def _load(world: World) -> tuple[dict[str, int], int]:
    with world.database() as connection:
        counts = load(connection, world.seed)
        connection.commit()
        save_base(connection, world.base)
        row = connection.execute("SELECT pg_database_size(current_database())").fetchone()
    return counts, int(row[0]) if row else 0


async def measure_writers(world: World) -> None:
    """The second half of act 1: start the writers and measure them."""
    narrator = world.narrator
    await world.team.start(world.writers_dsn, world.home.secret("crm.password"), world.seed)
    narrator.say(f"{CLIENTS} writers work on the CRM; a separate ledger records each change that was confirmed to them")
    await world.clock.sleep(2)  # connections are opened and caches filled
    world.outcome.healthy = pace = await world.team.pace(_HEALTHY_S)
    narrator.say(f"healthy: {_pace(pace)}", pace=_facts(pace))


async def suspend_store(world: World, watch: PictureUpdater) -> None:
    narrator = world.narrator
    narrator.act(
        2,
        "A storage server stops responding",
        "S3 is suspended (SIGSTOP): its connections stay open, but it answers nothing, like a provider during an "
        "outage. Two of three stores are enough, so the writers should not be affected.",
    )
    world.signal("S3", signal.SIGSTOP)
    narrator.say("S3 is suspended")
    world.outcome.one_store_stopped = pace = await world.team.pace(_STOPPED_S)
    healthy = world.outcome.healthy
    ratio = pace.per_second / healthy.per_second if healthy and healthy.per_second else 0.0
    narrator.say(f"without S3: {_pace(pace)} - {ratio:.0%} of the normal rate", pace=_facts(pace))
    world.signal("S3", signal.SIGCONT)
    began = world.clock.monotonic()
    narrator.doing("S3 runs again: the objects that it missed are copied from the other two")
    await _until_filled(world, watch)
    world.outcome.filled_in_seconds = seconds = world.clock.monotonic() - began
    narrator.say(f"S3 is complete again after {seconds:.0f} s; the writers never waited for it")


async def _until_filled(world: World, watch: PictureUpdater) -> None:
    deadline = world.clock.monotonic() + _FILL_TIMEOUT_S
    beat = watch.leader.beat if watch.leader else 0
    while True:
        leader = watch.leader
        if leader is not None and leader.beat > beat + 1 and _complete(leader.stores):
            return
        if world.clock.monotonic() > deadline:
            raise Unavailable(f"S3 was not filled within {_FILL_TIMEOUT_S:.0f} s")
        await world.clock.sleep(0.1)


def _complete(stores: Any) -> bool:
    return all(line.state == "voting" and line.missing == 0 for line in stores)


async def delete_all_contacts(world: World) -> Mistake:
    narrator = world.narrator
    narrator.act(
        3,
        "A user deletes all contacts",
        "DELETE FROM contacts, without a WHERE, committed. The deletion is replicated like every other change, so "
        "three copies do not help against a mistake. The log does, as act 6 shows.",
    )
    mistake = await asyncio.to_thread(_delete_contacts, world)
    world.outcome.contacts_deleted = len(mistake.contacts)
    narrator.say(
        f"{len(mistake.contacts):,} contacts are deleted; the log was at {mistake.before} before that",
        before=str(mistake.before),
    )
    world.outcome.after_the_mistake = pace = await world.team.pace(_AFTER_DELETION_S)
    narrator.say(f"the writers continue: {_pace(pace)}", pace=_facts(pace))
    return mistake


def _delete_contacts(world: World) -> Mistake:
    """Delete all contacts in one transaction, and record it in the ledger like any other change."""
    with world.database() as connection:
        # Take the time before the LSN: every change acknowledged up to this time is then before the LSN.
        at = world.clock.now()
        row = connection.execute("SELECT pg_current_wal_insert_lsn()::text").fetchone()
        before = Lsn.parse(row[0] if row else "")
        began = world.clock.monotonic()
        gone = [row[0] for row in connection.execute("DELETE FROM crm.contacts RETURNING id::text")]
        ledger = LedgerWriter(world.ledger, "deletion")
        change = ledger.tried([Row("contacts", each, GONE) for each in gone])
        connection.commit()
        took = (world.clock.monotonic() - began) * 1000
    asyncio.run(ledger.acked(change, world.clock.now(), took))
    ledger.close()
    return Mistake(before, at, frozenset(gone))


def _pace(pace: Throughput) -> str:
    return f"{pace.per_second:.0f} changes a second, p99 {pace.p99_ms:.0f} ms"


def _facts(pace: Throughput) -> dict[str, float]:
    return {"per_second": round(pace.per_second, 1), "p50_ms": pace.p50_ms, "p99_ms": pace.p99_ms}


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
    return f"saves were lost: {len(wrong)} rows differ, the first: {wrong[0]}"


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


async def play(folder: Path, narrator: Narrator, clock: Clock, *, seed: int, keep: bool) -> tuple[World, DemoOutcome]:
    """Run all six acts in ``folder``, which is created. ``keep``: leave the processes running at the end.

    Raises the error of a process or an act. Whether every confirmed change was recovered is in the outcome.
    """
    narrator.doing("creating keys, passwords and three disks")
    await asyncio.to_thread(create_home, folder, ports=random_ports())
    async with _world(folder, narrator, clock, seed=seed, keep=keep) as world:
        async with world.watched() as watch:
            await start_protection(world)
            await measure_writers(world)
            await suspend_store(world, watch)
            mistake = await delete_all_contacts(world)
            destroyed_at = await destroy_site(world, watch)
            (port,) = free_ports(1)  # only now, because a port is kept free for just a minute
            await recover_latest(world, destroyed_at, port)
            await open_crm(world, destroyed_at, port)
            await recover_contacts(world, mistake, *free_ports(1))
        return world, world.outcome


@asynccontextmanager
async def _world(folder: Path, narrator: Narrator, clock: Clock, *, seed: int, keep: bool) -> AsyncIterator[World]:
    home = Home.at(folder)
    stack = Stack(home, clock, lambda _, __: None, logs_to_files=True)
    async with open_parts(home.settings) as parts:
        (home.folder / "ledger").mkdir()
        team = Team(home.folder / "ledger" / "changes", clock)
        world = World(home, stack, parts, team, narrator, clock, seed)
        over = False
        try:
            yield world
            over = True
        finally:
            await team.stop()
            if not (keep and over):
                await stack.stop()
                stop_recovered(world)
