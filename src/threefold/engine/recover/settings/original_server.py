"""Decides whether a recovery creates an isolated copy of the original server, or its successor.

The original counts as working while it answers, or while its leader writes new reports to the stores. It counts as lost
only if it does not answer and the leader is silent for `SILENCE_S`. An unknown state counts as working: a few
statements turn a copy into a successor, while a second active server can destroy data of the original. The leader's
reports are compared with each other, not with the local clock.

A restore can take hours, during which the original may come back. So `decide_again` repeats the check before a
successor starts.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from threefold.engine.recover.point.protected_server import LeaderReport, ProtectedServer
from threefold.kernel.clock import Clock

SILENCE_S: Final = 6.0  # a leader reports every two seconds
_POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Decision:
    """``reason`` completes "because"; ``report`` is the newest one that was seen."""

    isolated: bool
    reason: str
    report: LeaderReport | None = None


_REPORTS: Final = Decision(isolated=True, reason="its leader still reports to the stores")


async def decide(protected: ProtectedServer, clock: Clock) -> Decision:
    """Check the original. This takes `SILENCE_S` if it is lost, so start it early, in parallel with other work."""
    address, report = await asyncio.gather(protected.answering(), protected.last_report())
    if address:
        return _answers(address)
    until = clock.monotonic() + SILENCE_S
    while clock.monotonic() < until:
        await clock.sleep(_POLL_S)
        newer = await protected.last_report()
        if _newer(newer, report):
            return _REPORTS
        report = newer or report
    if report is None:
        return Decision(isolated=True, reason="the stores do not show whether its leader still works")
    reason = "the protected server does not answer, and its leader has stopped reporting"
    return Decision(isolated=False, reason=reason, report=report)


async def decide_again(before: Decision, protected: ProtectedServer) -> Decision:
    """Repeat the check after a time in which the original may have come back."""
    if before.isolated:
        return before
    address, report = await asyncio.gather(protected.answering(), protected.last_report())
    if address:
        return _answers(address)
    return _REPORTS if _newer(report, before.report) else before


async def sign_of_life(protected: ProtectedServer, clock: Clock) -> str:
    """Why the original may still commit; empty if it is lost. A leader may report on without its primary."""
    address, first = await asyncio.gather(protected.answering(), protected.last_report())
    if address:
        return _answers(address).reason
    if first is None:
        return "the stores do not show whether its leader still works"
    until = clock.monotonic() + (SILENCE_S if first.streaming else 0)
    while clock.monotonic() < until:
        await clock.sleep(_POLL_S)
        report = await protected.last_report()
        if report is not None and _newer(report, first):
            return "its leader still receives its log" if report.streaming else ""
    return ""


def _answers(address: str) -> Decision:
    return Decision(isolated=True, reason=f"the protected server answers at {address}")


def _newer(report: LeaderReport | None, before: LeaderReport | None) -> bool:
    return report is not None and (report.awaited or (before is not None and report.number > before.number))
