"""Acts 1 to 3: protection begins, a storage server stops responding, and a user deletes all contacts."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold_crm.demo.judge import save_base
from threefold_crm.demo.ledger import GONE, LedgerWriter, Row
from threefold_crm.demo.outcome import Throughput
from threefold_crm.demo.team import CLIENTS, PictureUpdater
from threefold_crm.demo.world import World
from threefold_crm.sample.generator import load

_HEALTHY_S = 8.0
_STOPPED_S = 8.0
_AFTER_DELETION_S = 4.0
_FILL_TIMEOUT_S = 120.0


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
        "Three storage servers, a PostgreSQL and the DRaaS server start as separate processes. From then on PostgreSQL "
        "confirms a commit only when it is on two of the three storage servers.",
    )
    await world.run_step("starting three storage servers", stack.start_stores())
    await world.run_step("creating a PostgreSQL and starting it", stack.start_primary())
    await world.run_step("starting the DRaaS server: it probes the stores and begins the log", stack.start_protect())
    binaries = stack.primary.server.binaries
    outcome.postgresql = binaries.version
    narrator.say(f"S1, S2, S3, PostgreSQL {binaries.version} and the DRaaS server run", processes=world.processes())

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
