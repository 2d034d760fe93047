"""Looks for the files that the settings leave out (engine/health/left_out.py), for the leader's state and alerts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from threefold.engine.files.rows_elsewhere import find_elsewhere
from threefold.engine.health.acceptance import is_accepted
from threefold.engine.health.applications import Application
from threefold.engine.health.left_out import ELSEWHERE, KEYS, SET, Coverage, LeftOut, RowsElsewhere
from threefold.engine.health.recognition import recognise
from threefold.kernel.clock import Clock
from threefold.kernel.finding import Finding, Severity
from threefold.kernel.start_order import after_starts
from threefold.operations.monitoring.slow_facts import SHORT_INTERVAL_S, Cached
from threefold.operations.monitoring.stored_facts import StoreAccess
from threefold.storage.files.set_stores import stored_sets

_PREFIX: Final = "left-out/"
_REFRESHES: Final = 12  # most gaps begin with new settings, which get a new watch, and the count of rows reads a table
_TURN_S: Final = 5.0
_RECOGNITION_S: Final = 8.0
_ROWS_S: Final = 20.0  # both together stay within the time that `Cached` gives to a read
_ENDED: Final = {
    SET: "the set of files {}",
    KEYS: "the keys of the application in database {}",
    ELSEWHERE: "the files of database {} at another provider",
}


class LeftOutWatch:
    """Keeps what the leader has seen. ``refresh_s``: [alerts] refresh."""

    def __init__(self, coverage: Coverage, clock: Clock, refresh_s: float) -> None:
        self._coverage = coverage
        self._clock = clock
        self._refresh_s = refresh_s
        self._sets = Cached[tuple[LeftOut, ...]](clock)
        self._of_applications = Cached[tuple[LeftOut, ...]](clock)
        self._applications: dict[str, Application] = {}  # by database
        self._counted: dict[str, RowsElsewhere] = {}  # by database: the last count that succeeded
        self._unknown: set[str] = set()  # the keys of the gaps that the last look could not decide

    @property
    def found(self) -> tuple[LeftOut, ...]:
        return (*(self._sets.value or ()), *(self._of_applications.value or ()))

    async def run(self, leads: Callable[[], bool], access: StoreAccess, conninfo: Callable[[], str]) -> None:
        async def read_sets() -> tuple[LeftOut, ...]:
            return self._coverage.forgotten_sets(await stored_sets(access.stores))

        turn_s, interval_s = min(self._refresh_s, _TURN_S), _REFRESHES * self._refresh_s
        await self._clock.sleep(turn_s)  # the protection starts first
        await after_starts(self._clock)
        while True:
            if leading := leads():
                await self._sets.refresh(read_sets, interval_s)
                await self._of_applications.refresh(lambda: self.look(conninfo()), interval_s)
            await self._clock.sleep(min(self._refresh_s, SHORT_INTERVAL_S) if leading else turn_s)

    def findings(self, open_faults: Iterable[str]) -> Iterator[Finding]:
        """Report each gap. A fault ends only if the gap is known to be gone."""
        present = {f"{_PREFIX}{each.kind}/{each.subject}": each for each in self.found if not each.accepted}
        yield from (Finding(fault, Severity.WARNING, each.text, each.hint) for fault, each in present.items())
        known = {SET: self._sets.value, KEYS: self._of_applications.value, ELSEWHERE: self._of_applications.value}
        for fault in open_faults:
            kind, _, subject = fault.removeprefix(_PREFIX).partition("/")
            is_known = known.get(kind) is not None and f"{kind}:{subject}" not in self._unknown
            if fault.startswith(_PREFIX) and fault not in present and is_known:
                yield Finding(fault, Severity.OK, f"the warning about {_ENDED[kind].format(subject)} no longer applies")

    async def look(self, dsn: str) -> tuple[LeftOut, ...]:
        """Find the gaps of the applications. A database that cannot be read now keeps those that it had."""
        found, coverage = await recognise(dsn, timeout_s=_RECOGNITION_S, within_s=_RECOGNITION_S), self._coverage
        known = {each.database: each for each in found.applications}
        kept = {name: each for name, each in self._applications.items() if name in known or name in found.unseen}
        self._applications = kept | known
        counted = await find_elsewhere(dsn, coverage.to_count(found.applications), self._clock, _ROWS_S)
        failed = {*found.unseen, *(each.application.database for each in counted if each.error)}
        self._counted = {name: each for name, each in self._counted.items() if name in failed}
        self._counted |= {each.application.database: each for each in counted if not each.error}
        unknown = {f"{ELSEWHERE}:{name}" for name in failed} | {f"{KEYS}:{name}" for name in found.unseen}
        self._unknown = {key for key in unknown if not is_accepted(key, coverage.accept)}
        keys = coverage.missing_keys(list(self._applications.values()))
        return (*keys, *coverage.files_elsewhere(self._counted.values()))
