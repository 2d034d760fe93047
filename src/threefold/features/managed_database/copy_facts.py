"""Measures the condition of a copy on both servers. It writes nothing."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg

from threefold.features.managed_database import copy_state as state
from threefold.features.managed_database import subscription, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_databases import CopyDatabases
from threefold.features.managed_database.copy_state import SourceCopyState, SourceIdentity, TrackedTable, identify
from threefold.features.managed_database.publication import Publication
from threefold.features.managed_database.source_session import (
    APPLICATION,
    SourceSession,
    message_of,
    on_copy,
    on_source,
)
from threefold.features.managed_database.subscription import Subscription, slot_status
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.sql_text import literal
from threefold.protect.primary.active_site import APPLICATION_NAME

# The follower publishes its measurement as the name of its session, because a write would cost requests to the stores.
_COMPLETE_AT: Final = f"{APPLICATION}: complete at "
_CONFIRM_POLLS: Final = 4
_CONFIRM_POLL_S: Final = 0.05
_MIN_SILENCE_S: Final = 30.0
# Whether the commits of all roles wait for the synchronous standbys.
_WAITS: Final = """
SELECT (SELECT reset_val FROM pg_settings WHERE name = 'synchronous_commit') IN ('on', 'remote_apply')
  AND NOT EXISTS (SELECT FROM pg_db_role_setting, pg_options_to_table(setconfig)
    WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    AND option_name = 'synchronous_commit' AND lower(option_value) NOT IN ('on', 'true', 'remote_apply'))"""


@dataclass(slots=True)
class CopyFacts:
    """What a measurement has found out about a copy, on its server and on the source.

    ``error`` says why the measurement is incomplete, and is "" after a complete one. ``complete_at`` is the time, by
    the source's clock, up to which the copy has confirmed all commits.
    """

    error: str = "the copy's server did not answer in time"
    copy_answered: bool = False
    state: SourceCopyState | None = None
    building: bool = False  # a new copy is being made, and the other fields describe that one
    has_complete_copy: bool = False
    maintained: bool = False  # `threefold source run` or `init` is working on the copy
    streaming: bool = False
    waits_for_stores: bool = False  # if False, the copy's server confirms changes that only its disk has
    tables: list[TrackedTable] = field(default_factory=list)  # the tables whose rows are copied
    complete_at: float | None = None
    identity: SourceIdentity | None = None  # of the database that answers now
    slot: Any = None  # from `slot_status`
    synchronous: bool = False  # every commit of the source needs this copy's confirmation
    schema_current: bool = False
    gaps: list[Finding] = field(default_factory=list)

    @property
    def lag_s(self) -> float | None:
        """Return an upper bound of the age of the oldest commit that the stores lack, or None if it is unknown."""
        known = self.slot is not None and self.complete_at is not None and not self.building
        return max(self.slot.clock - self.complete_at, 0.0) if known else None

    @property
    def lag_bytes(self) -> int | None:
        """Return how many bytes of the source's WAL the copy has not confirmed, or None without a slot."""
        return None if self.slot is None else max(self.slot.flushed - self.slot.confirmed, 0)

    @property
    def retained_bytes(self) -> int | None:
        """Return how many bytes of WAL the source keeps for the copy's slot, or None without a slot."""
        return None if self.slot is None else self.slot.retained

    @property
    def pending(self) -> dict[str, str]:
        """Return the tables whose rows may differ from the source's, each with the reason as people read it."""
        return {each.name: each.pending_text for each in self.tables if each.pending}

    @property
    def compared_s(self) -> float | None:
        """Return the age in seconds of the oldest comparison of a table, or None if none was compared."""
        return max((each.compared_s for each in self.tables if each.compared_s is not None), default=None)


async def observe(config: SourceConfig, clock: Clock, timeout_s: float) -> CopyFacts:
    """Connect to both servers and measure the copy once, within ``timeout_s``.

    A new copy that is being built is measured instead of the complete one. A failure or a timeout is not raised: the
    result has the facts so far, and the reason in ``error``.
    """
    facts = CopyFacts()
    try:
        async with asyncio.timeout(timeout_s), on_copy(config) as control:
            databases = CopyDatabases(control, config, clock)
            name = config.new_database if await databases.state(config.new_database) else config.database
            if not await databases.exists(name):
                return CopyFacts(error="", copy_answered=True)
            async with on_copy(config, name) as copy:
                await read_copy(facts, databases, copy)
            if facts.error:
                async with on_source(config) as source:
                    await read_source(facts, source, config, clock)
    except TimeoutError:
        pass
    except (ThreefoldError, psycopg.Error) as error:
        facts.error = message_of(error)
    return facts


async def read_copy(facts: CopyFacts, databases: CopyDatabases, copy: SourceSession) -> None:
    """Fill in the facts that the copy's server knows: the copy's state, its worker and its tables.

    Afterwards ``facts.error`` is empty only if the source need not be asked, because the database does not follow it.
    """
    config = databases.config
    found = facts.state = await state.read(copy)
    if found is None or found.promoted or found.recovered:
        facts.error, facts.copy_answered, facts.complete_at = "", True, found.complete_at if found else None
        return
    facts.building = copy.info.dbname == config.new_database
    facts.has_complete_copy = await databases.exists(config.database)
    holder = await databases.lock_holder()
    facts.maintained = holder is not None and holder.silent_s < _MIN_SILENCE_S + 2 * config.interval_s
    published = holder.application_name.partition(_COMPLETE_AT)[2] if holder else ""
    facts.complete_at = float(published) if published else found.complete_at
    status = await Subscription(copy, config, found.slot, databases.clock).status()
    facts.streaming = status is not None and status.streaming and status.waits
    facts.state = await state.read(copy)  # an interruption is recorded before the worker starts
    facts.waits_for_stores = await subscription.is_required_standby(copy, APPLICATION_NAME)
    facts.tables = [each for each in await state.tables(copy) if each.copied]
    facts.error, facts.copy_answered = "the source did not answer in time", True


async def read_source(facts: CopyFacts, source: SourceSession, config: SourceConfig, clock: Clock) -> None:
    """Fill in the facts that the source knows: its identity, the slot, the schema, and what cannot be copied.

    Call it after `read_copy`. It briefly waits for the slot to confirm the source's present position, which proves that
    the copy is complete up to now.
    """
    if facts.state is None:
        return
    facts.identity = await identify(source)
    first = slot = await slot_status(source, facts.state.slot)
    for _ in range(_CONFIRM_POLLS):
        if slot is not None and slot.confirmed < first.flushed and facts.streaming:
            await clock.sleep(_CONFIRM_POLL_S)
            slot = await slot_status(source, facts.state.slot)
    if slot is not None:
        facts.complete_at = first.clock if slot.confirmed >= first.flushed else facts.complete_at
        facts.streaming = facts.streaming and slot.active_pid is not None
        facts.synchronous = (
            slot.sync_state in {"sync", "quorum"}
            and slot.application_name == config.standby_name
            and await subscription.is_required_standby(source, config.standby_name)
            and await source.value(_WAITS)
        )
    facts.schema_current = facts.state.fingerprint == await table_catalog.fingerprint(source, config)
    facts.gaps = await Publication(source, config).gaps(await table_catalog.tables(source, config))
    facts.slot, facts.error = slot, ""


async def publish_complete_at(control: SourceSession, at: float) -> None:
    """Show other processes up to which time the copy is complete, as the name of the session that holds its lock.

    A write to the database would cost requests to the stores.
    """
    await control.rows(f"SET application_name = {literal(f'{_COMPLETE_AT}{at:.3f}')}")
