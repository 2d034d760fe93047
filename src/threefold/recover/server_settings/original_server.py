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

from threefold.kernel.clock import Clock
from threefold.recover.point.protected_server import LeaderReport, ProtectedServer

SILENCE_S: Final = 6.0  # a leader reports every two seconds
_POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Decision:
    """Whether a recovered server is an isolated copy or the successor of the original, and why.

    ``reason`` continues a sentence after "because". ``report`` is the newest beacon of the leader that was seen.
    """

    isolated: bool
    reason: str
    report: LeaderReport | None = None
    by_option: bool = False  # the user has asked for it


_REPORTS: Final = Decision(isolated=True, reason="the old site still reports to the stores")


async def decide(protected: ProtectedServer, clock: Clock) -> Decision:
    """Decide whether the recovered server has to be an isolated copy, by checking whether the original still works.

    This takes `SILENCE_S` if the original is lost, so start it early, in parallel with other work.
    """
    address, report = await asyncio.gather(protected.answering(), protected.last_report())
    if address:
        return _answers(address)
    until = clock.monotonic() + SILENCE_S
    while clock.monotonic() < until:
        await clock.sleep(_POLL_S)
        newer = await protected.last_report()
        if _newer(newer, report):
            return _REPORTS
        if newer is not None and not _is_of_same_epoch(newer, report):  # one store can have an older beacon
            report = newer
    if report is None:
        return Decision(isolated=True, reason="the stores do not show whether the old site still works")
    reason = "the protected server does not answer, and the old site has stopped reporting"
    return Decision(isolated=False, reason=reason, report=report)


async def decide_again(before: Decision, protected: ProtectedServer) -> Decision:
    """Check whether an original that counted as lost has come back, and return the decision that now applies.

    A decision for an isolated copy is never reversed.
    """
    if before.isolated:
        return before
    address, report = await asyncio.gather(protected.answering(), protected.last_report())
    if address:
        return _answers(address)
    return _REPORTS if _newer(report, before.report) else before


async def sign_of_life(protected: ProtectedServer, clock: Clock) -> str:
    """Return the reason why the original server may still accept commits, or "" if it is lost.

    Unlike in `decide`, a leader's new report counts only if it says that the leader receives WAL: a leader may go on
    reporting without its primary.
    """
    address, first = await asyncio.gather(protected.answering(), protected.last_report())
    if address:
        return _answers(address).reason
    if first is None:
        return "the stores do not show whether its leader still works"
    return "its leader still receives its log" if await still_receives(protected, first, clock) else ""


async def still_receives(protected: ProtectedServer, first: LeaderReport, clock: Clock) -> bool:
    """Decide whether the leader reports again after its report ``first``, and still receives the primary's WAL."""
    until = clock.monotonic() + (SILENCE_S if first.receives else 0)
    while clock.monotonic() < until:
        await clock.sleep(_POLL_S)
        report = await protected.last_report()
        if report is not None and _newer(report, first):
            return report.receives
    return False


def _answers(address: str) -> Decision:
    """Return the decision for an isolated copy, with the reason that the original answers at ``address``."""
    return Decision(isolated=True, reason=f"the protected server answers at {address}")


def _is_of_same_epoch(report: LeaderReport, other: LeaderReport | None) -> bool:
    """Decide whether one leader has written both reports."""
    return other is not None and report.number[0] == other.number[0]


def _newer(report: LeaderReport | None, before: LeaderReport | None) -> bool:
    """Decide whether the leader has written ``report`` since ``before`` was read, which shows that it is alive."""
    if report is None:
        return False
    has_higher_number = before is not None and report.number > before.number
    return report.awaited or has_higher_number
