"""When a standby is no longer ready."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from threefold.features.failover.switching.standby_manager import StandbyManager
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable


class _Clock(SystemClock):
    seconds = 100.0

    def monotonic(self) -> float:
        return self.seconds


class _Standby:
    """A standby that streams, that does not answer, or that answers while the stores are unavailable."""

    server = SimpleNamespace(pid=1, data_dir="x")

    def __init__(self, clock: _Clock) -> None:
        self._clock = clock
        self.runner = self.settings = self.feeder = self
        self.answers = self.streams = True

    async def prepare(self, *, rebuild: bool) -> SimpleNamespace:
        return SimpleNamespace(how="kept", snapshot="", bytes_fetched=0)

    async def follow(self, following: str | None) -> None: ...

    async def keep_replaying(self, position: object) -> None: ...

    async def read_newer(self) -> None: ...

    async def tidy(self, newer: None) -> None: ...

    async def position(self) -> SimpleNamespace:
        if not self.answers:
            self._clock.seconds += 5
            raise Unavailable("the standby did not answer within 5 s")
        return SimpleNamespace(streaming=self.streams)

    async def feed(self) -> None:
        self._clock.seconds += 5
        raise Unavailable("the stores do not answer")


async def _ready_manager() -> tuple[StandbyManager, Any, _Clock]:
    clock = _Clock()
    standby: Any = _Standby(clock)
    manager = StandbyManager(standby, clock, lambda *_, **__: None)
    await manager.keep("host=elsewhere")
    assert manager.copy.ready
    return manager, standby, clock


async def test_an_unresponsive_standby_stops_being_ready_within_15_s() -> None:
    manager, standby, clock = await _ready_manager()
    standby.answers, silent_from = False, clock.seconds
    await manager.keep("host=elsewhere")
    assert manager.copy.ready, "one late reply is tolerated"
    while manager.copy.ready:
        clock.seconds += 2
        await manager.keep("host=elsewhere")
    assert clock.seconds - silent_from < 15
    assert "did not answer" in manager.copy.why

    standby.answers = True
    await manager.keep("host=elsewhere")
    assert manager.copy.ready


async def test_a_standby_stays_ready_while_the_stores_are_unavailable() -> None:
    manager, standby, clock = await _ready_manager()
    standby.streams, silent_from = False, clock.seconds
    while clock.seconds - silent_from < 20:
        clock.seconds += 2
        await manager.keep("host=elsewhere")
        assert manager.copy.ready
