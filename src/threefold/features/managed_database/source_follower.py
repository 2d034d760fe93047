"""`threefold source init` and `run`: builds the copy, keeps it equal to the source, and measures it for the metrics.

Separate loops keep the subscription running (`stream_keeper.py`), follow the schema and the rows
(`copy_maintenance.py`), copy the sequences, and measure, so that a long load or a wait for the stores delays none of
the others. All state is in the copy's database: after a lost connection, as after a crash, the work begins again from
there.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import psycopg

from threefold.features.managed_database import copy_state, sequence_values, table_catalog
from threefold.features.managed_database.assessment import (
    RECOVERED,
    RECOVERED_HINT,
    CopyCondition,
    assess_copy,
    promoted_refusal,
    unknown,
)
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_databases import CopyDatabases
from threefold.features.managed_database.copy_facts import CopyFacts, publish_complete_at, read_copy, read_source
from threefold.features.managed_database.copy_maintenance import CopyComplete, Maintenance
from threefold.features.managed_database.copy_state import OTHER_SYSTEM, OTHER_SYSTEM_HINT, SourceCopyState, identify
from threefold.features.managed_database.publication import Publication
from threefold.features.managed_database.relay import SubscriptionRelay
from threefold.features.managed_database.rows.table_check import TableCheck
from threefold.features.managed_database.schema.sync import SchemaSync
from threefold.features.managed_database.source_continuity import CannotContinue, Received
from threefold.features.managed_database.source_session import (
    SourceSession,
    message_of,
    on_copy,
    on_source,
    until_first,
)
from threefold.features.managed_database.stream_keeper import StreamKeeper
from threefold.features.managed_database.subscription import Subscription
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, Fenced, Refused, Unavailable
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.output.progress import Progress
from threefold.kernel.report import Level, Report

UP = Metric("threefold_source_up", "1 if the copy is measured to be complete, and follows the source within max_lag.")
LAG = Metric("threefold_source_lag_seconds", "The age of the source's oldest commit that the stores may lack.")
LAG_BYTES = Metric("threefold_source_lag_bytes", "The source's WAL that the copy has not confirmed.")
RETAINED = Metric("threefold_source_slot_retained_bytes", "The WAL that the source keeps for the copy's slot.")
SYNCHRONOUS = Metric("threefold_source_synchronous", "1 if the source's commits wait for the copy.")
PENDING = Metric("threefold_source_pending_tables", "Tables that have to be loaded or compared.")
COMPARED = Metric("threefold_source_compared_timestamp_seconds", "All tables were compared since this time.")
DIFFERENCES = Metric("threefold_source_differences_total", "Tables that differed without a migration.", "counter")

_MAX_SAMPLES: Final = 1000
_GRACE_S: Final = 10.0

_RETRY_S: Final = 2.0
_HAND_OVER_S: Final = 20.0
_IDENTITY_POLL_S: Final = 0.5
_REFUSED_INTERVALS: Final = 6  # times `interval`, between attempts at something that needs a person
_LOG_AGAIN_S: Final = 300.0
_FAILURES: Final = (Unavailable, Refused, Damaged, psycopg.Error)
_CONCURRENT_MIGRATION: Final = (psycopg.errors.LockNotAvailable, psycopg.errors.UndefinedTable)


class Measurement:
    """Keeps the latest condition of the copy for the metrics, and works out up to when the copy is complete."""

    def __init__(self, config: SourceConfig, clock: Clock) -> None:
        """Start with the copy's condition unknown, until it is first measured."""
        self._config = config
        self._clock = clock
        self._condition = unknown("not measured yet")
        self._measured_at = clock.monotonic()
        self._differences = 0
        self._unconfirmed: list[tuple[int, float]] = []  # positions of the source's WAL, and when it had them
        self._saved_position = -1

    @property
    def condition(self) -> CopyCondition:
        """Return the copy's condition at the last measurement, or an unknown one if that measurement is too old."""
        outdated = self._clock.monotonic() - self._measured_at > 2 * self._config.interval_s + _GRACE_S
        return unknown("the last measurement is outdated") if outdated else self._condition

    def failed(self, reason: str) -> None:
        """Note that the work on the copy has failed, so that its condition is unknown, with this reason."""
        self._condition, self._measured_at = unknown(reason), self._clock.monotonic()

    def count_difference(self) -> None:
        """Count for the metrics a table that has differed from the source without a migration."""
        self._differences += 1

    async def take(self, databases: CopyDatabases, source: SourceSession, copy: SourceSession) -> None:
        """Measure the copy on both servers, update its condition, and publish up to when it is complete.

        On a busy source, the slot is always a little behind. So each measurement remembers the source's WAL position
        with its time, and the copy is complete up to that time once the slot has confirmed that position.
        """
        facts = CopyFacts()
        await read_copy(facts, databases, copy)
        await read_source(facts, source, self._config, self._clock)
        if slot := facts.slot:
            confirmed = [at for position, at in self._unconfirmed if position <= slot.confirmed]
            facts.complete_at = max(filter(None, [facts.complete_at, *confirmed]), default=None)
            rest = [each for each in self._unconfirmed if each[0] > slot.confirmed]
            self._unconfirmed = [*(rest[::2] if len(rest) > _MAX_SAMPLES else rest), (slot.flushed, slot.clock)]
        if facts.complete_at is not None:
            await publish_complete_at(databases.control, facts.complete_at)
        self._condition, self._measured_at = assess_copy(facts, self._config), self._clock.monotonic()

    async def save(self, copy: SourceSession, position: int) -> None:
        """Record in the copy, for a recovery, up to which time it is complete.

        Nothing is written while that is unknown, or while the subscription's ``position`` is the same as at the last
        write.
        """
        if self._condition.rpo_s is not None and position != self._saved_position:
            await copy_state.update(copy, complete_at=self._condition.facts.complete_at)
            self._saved_position = position

    def not_ready(self) -> str:
        """Return the text of the copy's most severe fault, or "" if it has none.

        Whether the copy's server waits for the stores does not count: that is in the metrics of the DRaaS server.
        """
        return next((each.text for each in self.condition.faults_of_copy), "")

    def samples(self) -> Iterator[Sample]:
        """Yield the copy's metrics from the last measurement, without the figures if that has failed."""
        facts = self.condition.facts
        yield UP.of(not self.not_ready())
        yield DIFFERENCES.of(self._differences)
        if not facts.error:
            measured = self._clock.now().timestamp() - (self._clock.monotonic() - self._measured_at)
            yield LAG.of(facts.lag_s)
            yield LAG_BYTES.of(facts.lag_bytes)
            yield RETAINED.of(facts.retained_bytes)
            yield SYNCHRONOUS.of(facts.synchronous)
            yield PENDING.of(len(facts.pending))
            yield COMPARED.of(None if facts.compared_s is None else measured - facts.compared_s)


class CopyPromoted(Fenced, kind="Fenced"):
    """The copy accepts writes, and never follows the source again."""


class Follower:
    """Builds the copy of one source, and keeps it equal to the source.

    ``find_pg_dump`` returns the program for the major version of the copy's server. ``measurement`` has the copy's
    latest condition for the metrics.
    """

    def __init__(
        self,
        config: SourceConfig,
        find_pg_dump: Callable[[int], Path],
        clock: Clock,
        report: Report,
        progress: Progress,
    ) -> None:
        """Prepare to follow the source that ``config`` describes, without connecting to it or to the copy."""
        self.measurement = Measurement(config, clock)
        self._config = config
        self._find_pg_dump = find_pg_dump
        self._clock = clock
        self._report = report
        self._progress = progress
        self._relay = SubscriptionRelay(config, clock)
        self._once = False
        self._sessions: list[SourceSession] = []
        self._logged_at: dict[str, float] = {}
        self._received: defaultdict[str, Received] = defaultdict(Received)  # by slot

    async def initialise(self, *, again: bool) -> None:
        """Make a copy, or continue an unfinished one, and return when it is complete and its worker runs.

        With ``again``, a new copy replaces an existing one. Raises Refused for what needs a person, such as a promoted
        copy.
        """
        config = self._config
        async with on_copy(config) as control, on_source(config) as source:
            databases = CopyDatabases(control, config, self._clock)
            await databases.lock()
            current, new = await databases.state(config.database), await databases.state(config.new_database)
            if current and current.promoted:
                raise promoted_refusal(config)
            if again or not (current or new):
                await Publication(source, config).create()
                await databases.begin(source)
        self._once = True
        await self.run()

    async def run(self) -> None:
        """Follow the source until the task is cancelled, and retry after failures.

        When it is cancelled or refused, a worker that has used the relay gets a direct connection. Raises Fenced when
        the copy was promoted or recovered.
        """
        async with self._relay.listening():
            try:
                await until_first(self._follow_with_retries(), self._keep_tables_writable())
            except (asyncio.CancelledError, Refused):
                if self._relay.was_used:
                    await self._hand_over()
                raise

    async def _hand_over(self) -> None:
        """Let the worker connect directly, so that rows arrive and the source's commits return without this process."""
        config = self._config
        try:
            async with asyncio.timeout(_HAND_OVER_S), on_copy(config) as control:
                databases = CopyDatabases(control, config, self._clock)
                await databases.lock()
                name, chosen = await self._choose(databases)
                async with on_source(config) as source, on_copy(config, name) as copy:
                    await self._keeper(source, copy, chosen.slot).step()
        except (*_FAILURES, TimeoutError, CannotContinue, Fenced) as error:
            text = "the copy may receive no changes until `threefold source run` starts"
            self._report(text, level="warning", reason=message_of(error))

    async def _follow_with_retries(self) -> None:
        """Take the copy's lock and follow the source, again after each failure. Only `initialise` lets it return."""
        while True:
            async with self._retrying(), on_copy(self._config) as control:
                databases = CopyDatabases(control, self._config, self._clock)
                await databases.lock()
                while not control.closed:  # the lock is kept while the source is away
                    async with self._retrying():
                        if await self._follow(databases):
                            return

    @asynccontextmanager
    async def _retrying(self) -> AsyncIterator[None]:
        """Catch a failure of the block, show it in the measurement, and pause, so that the caller's loop can retry."""
        try:
            yield
        except _FAILURES as error:
            self.measurement.failed(message_of(error))
            await self._pause_after(error)

    async def _follow(self, databases: CopyDatabases) -> bool:
        """Work on the present copy until its database changes, and return True only if `initialise` is done.

        The database changes when a new copy is complete and gets its name, or when a new one has to be begun.
        """
        config = self._config
        name, chosen = await self._choose(databases)
        try:
            await self._work(databases, name, chosen.slot)
        except CannotContinue as reason:
            await self._begin_again(databases, chosen, str(reason))
        except CopyComplete:
            if databases.control.closed:  # by the cancellation of a measurement; the lock has to be taken again
                return False
            async with on_source(config) as source, on_copy(config, name) as copy:
                await self._keeper(source, copy, chosen.slot).pause()
            await databases.complete()
            self._report("the copy is complete", database=config.database)
        else:
            return True
        return False

    async def _begin_again(self, databases: CopyDatabases, chosen: SourceCopyState, reason: str) -> None:
        """Begin a new copy because the ``chosen`` one cannot continue, and log how to recover the previous one."""
        async with on_source(self._config) as source:
            await self._check_source(source, chosen)
            await databases.begin(source)
        now = f"{self._clock.now():%Y-%m-%dT%H:%M:%SZ}"
        hint = f"for rows that only the previous copy has: `threefold recover --to {now} --into DIR`"
        self._report(f"{reason}: making a new copy", level="warning", slot=chosen.slot, hint=hint)

    async def _choose(self, databases: CopyDatabases) -> tuple[str, SourceCopyState]:
        """Return the name and the state of the database to work on: an unfinished new copy, or else the complete one.

        It also drops a replaced copy, and disconnects the complete one while a new one is built. Raises Fenced for a
        promoted or recovered copy, and Refused if there is none or the source is another database.
        """
        config = self._config
        current, new = await databases.state(config.database), await databases.state(config.new_database)
        if current and current.promoted:
            raise CopyPromoted(
                "the copy was promoted, so it no longer follows the source", hint="threefold source remove"
            )
        if (chosen := new or current) is None:
            raise Refused("the source has no copy yet", hint="run `threefold source init`")
        if chosen.recovered:
            raise Fenced(RECOVERED, hint=RECOVERED_HINT)
        await databases.drop(config.old_database)
        async with on_source(config) as source:
            await self._check_source(source, chosen)
            if new:
                await databases.disconnect(config.database, source)
        return config.new_database if new else config.database, chosen

    async def _check_source(self, source: SourceSession, chosen: SourceCopyState) -> None:
        """Raise Refused unless the source is the database from which the ``chosen`` copy was made.

        A copy must not be replaced by that of an empty or another database.
        """
        if not await Publication(source, self._config).exists():
            raise Refused(
                f"the source has no publication {self._config.publication}, so it may be another database",
                hint=OTHER_SYSTEM_HINT,
            )
        if chosen.source and not (await identify(source)).continues(chosen.source.identity):
            raise Refused(OTHER_SYSTEM, hint=OTHER_SYSTEM_HINT)

    def _keeper(
        self, source: SourceSession, copy: SourceSession, slot: str, relay: SubscriptionRelay | None = None
    ) -> StreamKeeper:
        """Create the `StreamKeeper` for a slot's worker. Without ``relay``, the worker connects directly."""
        return StreamKeeper(
            source, copy, self._config, slot, self._received[slot], relay=relay, clock=self._clock, report=self._report
        )

    async def _reachable_relay(self, copy: SourceSession) -> SubscriptionRelay | None:
        """Return the relay if the copy's server can connect to it, and otherwise log a warning and return None."""
        if reason := await self._relay.probe(copy):
            text = "the copy's server cannot connect to this process, so each transaction waits for the stores"
            self._report(text, level="warning", reason=reason, hint="run `threefold source` on the copy's host")
        return None if reason else self._relay

    async def _work(self, databases: CopyDatabases, name: str, slot: str) -> None:
        """Run the four loops for the copy in the database ``name``: stream, maintenance, measurement and sequences.

        Raises CopyComplete, CannotContinue, or the error that has closed a session. It returns only for `initialise` on
        a complete copy, after it has started a worker that connects directly.
        """
        config, clock, report = self._config, self._clock, self._report
        pg_dump = self._find_pg_dump(databases.control.info.server_version // 10000)
        async with AsyncExitStack() as stack:
            self._sessions = [databases.control]

            async def connect() -> tuple[SourceSession, SourceSession]:
                """Open a session on the source and one on the copy, which stay open as long as the loops run."""
                pair = (
                    await stack.enter_async_context(on_source(config)),
                    await stack.enter_async_context(on_copy(config, name)),
                )
                self._sessions += pair
                return pair

            ends = self._once and name != config.new_database  # `init` ends here, so its worker cannot use the relay
            relay = None if ends else await self._reachable_relay(databases.control)
            keeper = self._keeper(*await connect(), slot, relay)
            both = await connect()
            tables = TableCheck(*both, config, slot, clock, report, self._progress, self.measurement.count_difference)
            maintenance = Maintenance(SchemaSync(*both, config, pg_dump, report), tables, keeper)
            if name == config.new_database:
                await maintenance.subscribe()
            elif ends:
                await keeper.step()
                return
            measuring, saving = await connect(), await connect()
            await until_first(
                self._repeat(keeper.step),
                self._repeat(maintenance.step),
                self._repeat(lambda: self._measure(databases, *measuring)),
                self._repeat(lambda: self._save(keeper, slot, *saving)),
            )

    async def _measure(self, databases: CopyDatabases, source: SourceSession, copy: SourceSession) -> float:
        """Measure the copy's condition once, and return the seconds until the next measurement."""
        await self.measurement.take(databases, source, copy)
        return self._config.interval_s

    async def _save(self, keeper: StreamKeeper, slot: str, source: SourceSession, copy: SourceSession) -> float:
        """Copy the values of the sequences, record up to when the copy is complete, and return the next pause.

        The sequences wait until ``keeper`` has checked that the source continues the copy.
        """
        if keeper.checked:
            await sequence_values.copy_values(source, copy, self._config)
        await self.measurement.save(copy, await Subscription(copy, self._config, slot, self._clock).position())
        return self._config.interval_s

    async def _keep_tables_writable(self) -> None:
        """Keep watching for a published table that has lost its key, and give it an identity or unpublish it.

        Such a table rejects the application's updates. So this loop does not depend on the copy's server.
        """
        while True:
            await self._clock.sleep(min(self._config.interval_s, _RETRY_S))
            with suppress(*_FAILURES):  # the other loops meet and log the same errors
                async with on_source(self._config) as source:
                    while True:
                        if await table_catalog.lacks_identity(source, self._config):
                            await Publication(source, self._config).update(self._report)
                        await self._clock.sleep(min(self._config.interval_s, _IDENTITY_POLL_S))

    async def _repeat(self, step: Callable[[], Awaitable[float]]) -> None:
        """Run ``step`` forever, each time after the pause that it has returned, and retry after a failure.

        A failure is raised if any session of the loops is closed, so that all work begins again with new ones.
        """
        while True:
            try:
                await self._clock.sleep(await step())
            except _FAILURES as error:
                if any(each.closed for each in self._sessions):
                    raise
                await self._pause_after(error)

    async def _pause_after(self, error: Exception) -> None:
        """Log a failure unless it was logged recently, and wait before the next attempt.

        A refusal needs a person, so its pause is longer, and during `initialise` it is raised instead.
        """
        refused, reason, now = isinstance(error, Refused), message_of(error), self._clock.monotonic()
        if refused and self._once:
            raise error
        self._logged_at = {text: at for text, at in self._logged_at.items() if now - at < _LOG_AGAIN_S}
        if reason not in self._logged_at:
            self._logged_at[reason] = now
            level: Level = "error" if refused else "info" if isinstance(error, _CONCURRENT_MIGRATION) else "warning"
            self._report("the copy is delayed; retrying", level=level, reason=reason, hint=getattr(error, "hint", ""))
        interval_s = self._config.interval_s
        await self._clock.sleep(_REFUSED_INTERVALS * interval_s if refused else min(interval_s, _RETRY_S))
