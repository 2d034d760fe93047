"""The regular measurement of `threefold source run`, and its metrics."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from threefold.features.managed_database import state
from threefold.features.managed_database.assessment import CopyCondition, assess_copy, unknown
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.databases import CopyDatabases
from threefold.features.managed_database.observation import CopyFacts, publish_complete_at, read_copy, read_source
from threefold.features.managed_database.session import Session
from threefold.kernel.clock import Clock
from threefold.kernel.output.metrics import Metric, Sample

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

    async def take(self, databases: CopyDatabases, source: Session, copy: Session) -> None:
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

    async def save(self, copy: Session, position: int) -> None:
        """Record in the copy, for a recovery, up to which time it is complete.

        Nothing is written while that is unknown, or while the subscription's ``position`` is the same as at the last
        write.
        """
        if self._condition.rpo_s is not None and position != self._saved_position:
            await state.update(copy, complete_at=self._condition.facts.complete_at)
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
