"""The alerts about the guard: a period in which work goes on unprotected, and a wait that it does not end. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from threefold.kernel.output.finding import Finding, Severity

GOES_ON: Final = "guard"
UNLIMITED: Final = "guard-not-acting"
LIMITED_AGAIN: Final = Finding(UNLIMITED, Severity.OK, "commits no longer wait without a limit")
_GRACE_S: Final = 60.0  # the guard's recorder reports the end itself, unless it has died


def going_on(cause: str, room: str) -> Finding:
    """Return the finding that work goes on unprotected because of ``cause``.

    ``room`` is a sentence about the WAL that the primary can keep, and may be empty.
    """
    text = f"work goes on unprotected: {cause}. A loss of the site would lose what is saved from now on. {room}"
    return Finding(
        GOES_ON, Severity.CRITICAL, text.strip(), "threefold status shows the cause; the protection returns by itself"
    )


def period_ended(*, caught_up: bool) -> Finding:
    if caught_up:
        return Finding(
            GOES_ON,
            Severity.OK,
            "the stores have caught up: they have all that the primary has, and commits wait for them again",
        )
    text = "another primary has taken over: it may lack the commits of the unprotected period"
    return Finding(GOES_ON, Severity.OK, text, "keep the former primary's data folder: it has them")


def unlimited(reason: str, way_out: str) -> Finding:
    return Finding(UNLIMITED, Severity.CRITICAL, f"commits wait without a limit: {reason}", way_out)


def left_open(open_faults: Collection[str], *, protected: bool) -> Iterator[Finding]:
    """End the faults that a guard has begun and not ended."""
    for fault in (GOES_ON, UNLIMITED):
        if protected and fault in open_faults:
            yield Finding(fault, Severity.OK, "commits are confirmed by the stores again", min_delay_s=_GRACE_S)
