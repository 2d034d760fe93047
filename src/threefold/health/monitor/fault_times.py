"""Tracks when the present faults began, so that a message states observed times, and not its own. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

from threefold.health.rules.causes import interrupts
from threefold.kernel.output.finding import Finding

OUTAGE: Final = "protection"  # the subject of the outage, and the fault in its messages
_MAX_LAG_S: Final = 60.0  # a fault is noticed within this time; an older last write is that of an idle system


@dataclass(frozen=True, slots=True)
class FaultTimes:
    """The Unix times at which the present faults began, by `key_of`, and at which the last outage was seen."""

    starts: Mapping[str, float] = field(default_factory=dict)
    outage_seen: float = 0.0


class FaultTimer:
    """Follows the faults of one process in monotonic time."""

    def __init__(self) -> None:
        self._noticed: dict[str, float] = {}
        self._starts: dict[str, float] = {}
        self._outage_seen = -inf

    def observe(self, findings: Iterable[Finding], reasons: Iterable[Finding], now: float) -> None:
        """Take the current findings. The state's ``reasons`` may know of an earlier start, which `status` shows too."""
        self._noticed = {key_of(each): self._noticed.get(key_of(each), now) for each in findings if each.is_fault}
        self._starts = {key: self._starts.get(key, now) for key in self._noticed}
        for reason in reasons:
            key, start = key_of(reason), now - (reason.since_s or 0.0)
            if start >= self._noticed.get(key, inf) - _MAX_LAG_S:
                self._starts[key] = min(self._starts[key], start)
        if OUTAGE in self._starts:
            self._outage_seen = now

    def times(self, offset: float) -> FaultTimes:
        """Return what was observed. ``offset`` is the Unix time minus the monotonic time."""
        return FaultTimes({key: start + offset for key, start in self._starts.items()}, self._outage_seen + offset)


def key_of(fault: Finding) -> str:
    """Name a fault's start. All that interrupt the protection share one, because an outage's cause can change."""
    return OUTAGE if interrupts(fault) else fault.id
