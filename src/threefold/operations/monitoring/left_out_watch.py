"""Looks for the files that the settings leave out (engine/health/left_out.py), for the leader's state and alerts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from threefold.engine.health.applications import Application
from threefold.engine.health.left_out import KEYS, SET, Coverage, LeftOut
from threefold.engine.health.recognition import recognise
from threefold.kernel.clock import Clock
from threefold.kernel.start_order import after_starts
from threefold.operations.monitoring.faults import Finding
from threefold.operations.monitoring.slow_facts import SHORT_INTERVAL_S, Cached
from threefold.operations.monitoring.stored_facts import StoreAccess
from threefold.storage.files.set_stores import stored_sets

_PREFIX: Final = "left-out/"
_REFRESHES: Final = 12  # these gaps begin with new settings, which get a new watch, so it rarely needs to look again
_TURN_S: Final = 5.0
_ENDED: Final = {SET: "the set of files {}", KEYS: "the keys of the application in database {}"}


class LeftOutWatch:
    """Keeps what the leader has seen. ``refresh_s``: [alerts] refresh."""

    def __init__(self, coverage: Coverage, clock: Clock, refresh_s: float) -> None:
        self._coverage = coverage
        self._clock = clock
        self._refresh_s = refresh_s
        self._sets = Cached[tuple[LeftOut, ...]](clock)
        self._keys = Cached[tuple[LeftOut, ...]](clock)
        self._applications: dict[str, Application] = {}  # by database

    @property
    def found(self) -> tuple[LeftOut, ...]:
        return (*(self._sets.value or ()), *(self._keys.value or ()))

    async def run(self, leads: Callable[[], bool], access: StoreAccess, conninfo: Callable[[], str]) -> None:
        async def read_sets() -> tuple[LeftOut, ...]:
            return self._coverage.forgotten_sets(await stored_sets(access.stores))

        turn_s, interval_s = min(self._refresh_s, _TURN_S), _REFRESHES * self._refresh_s
        await self._clock.sleep(turn_s)  # the protection starts first
        await after_starts(self._clock)
        while True:
            if leading := leads():
                await self._sets.refresh(read_sets, interval_s)
                await self._keys.refresh(lambda: self._read_keys(conninfo), interval_s)
            await self._clock.sleep(min(self._refresh_s, SHORT_INTERVAL_S) if leading else turn_s)

    def findings(self, open_faults: Iterable[str]) -> Iterator[Finding]:
        """A fault ends only if its kind is known."""
        present = {f"{_PREFIX}{each.kind}/{each.subject}": each for each in self.found if not each.accepted}
        yield from (Finding(fault, True, each.text, each.hint) for fault, each in present.items())
        known = {SET: self._sets.value, KEYS: self._keys.value}
        for fault in open_faults:
            kind, _, subject = fault.removeprefix(_PREFIX).partition("/")
            if fault.startswith(_PREFIX) and fault not in present and known.get(kind) is not None:
                yield Finding(fault, False, f"the warning about {_ENDED[kind].format(subject)} no longer applies")

    async def _read_keys(self, conninfo: Callable[[], str]) -> tuple[LeftOut, ...]:
        """A database that cannot be read now keeps the application that it had."""
        if not self._coverage.may_lack_keys:
            return ()
        found = await recognise(conninfo())
        unseen = {name: each for name, each in self._applications.items() if name in found.unseen}
        self._applications = unseen | {each.database: each for each in found.applications}
        return self._coverage.missing_keys(self._applications.values())
