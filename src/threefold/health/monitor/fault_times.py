"""Decides when a fault has begun, and from when it counts for an alert. No I/O.

A message states these observed times, and not its own. The state and the metrics stay as measured.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

from threefold.health.rules.causes import events_of, interrupts
from threefold.health.rules.protection import Assessment
from threefold.kernel.output.finding import Finding, Origin

OUTAGE: Final = "protection"  # the subject of the outage, and the fault in its messages
_MAX_LAG_S: Final = 60.0  # a fault is noticed within this time; an older last write is that of an idle system

_UNFINISHED: Final = re.compile(r"protection|guard-absent|files-agent/.*|files/.*/not-awaited")
_SET_UP_DELAY_S: Final = 30.0
_BOOT_DELAY_S: Final = 120.0
_SNAPSHOT_DELAY_S: Final = 60.0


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
            key = key_of(reason)
            start = now - (reason.since_s or 0.0)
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


class StartGrace:
    """Holds back the faults that are usual until the system is protected for the first time in this process."""

    def __init__(self) -> None:
        self._has_started = False
        self._has_seen_set_up = False

    def applied(
        self, findings: Sequence[Finding], state: Assessment, *, sets_up: bool, boots: bool, has_failed: bool
    ) -> list[Finding]:
        """Return the findings that count for alerts. ``has_failed``: this process's work has ended with an error."""
        self._has_seen_set_up |= sets_up
        self._has_started |= state.holds and not any(map(_is_unfinished, findings))
        counted = self._with_first_snapshot(findings, sets_up=sets_up)
        if self._has_started or not (sets_up or boots):
            return counted
        if sets_up and not has_failed and not _has_trouble(state):
            counted = [each for each in counted if not _is_unfinished(each)]
        delay_s = _BOOT_DELAY_S if boots else _SET_UP_DELAY_S
        return [_delayed(each, delay_s) for each in counted]

    def _with_first_snapshot(self, findings: Sequence[Finding], *, sets_up: bool) -> list[Finding]:
        """Wait for the set-up's snapshot however long it takes, and report soon if the set-up ends without one."""
        lacking = [each for each in findings if each.id == "snapshot" and each.is_fault and self._has_seen_set_up]
        others = [each for each in findings if each not in lacking]
        return others if sets_up else [*others, *(replace(each, min_delay_s=_SNAPSHOT_DELAY_S) for each in lacking)]


def _is_unfinished(finding: Finding) -> bool:
    """Decide whether this is a fault that every system has before the last step of its set-up."""
    return finding.is_fault and _UNFINISHED.fullmatch(finding.id) is not None


def _has_trouble(state: Assessment) -> bool:
    """Decide whether users are affected, or a part has failed that the set-up needs."""
    origins = {each.origin for each in events_of(state.reasons)}
    return state.nobody_can_save or state.goes_on or not origins.isdisjoint({Origin.STORES, Origin.DATABASE})


def _delayed(finding: Finding, delay_s: float) -> Finding:
    """Give a part that may still be starting this much time."""
    if _is_unfinished(finding) or (finding.is_fault and finding.kind == "store"):
        return replace(finding, min_delay_s=max(finding.min_delay_s, delay_s))
    return finding
