"""The alerts about the guard: a period in which work goes on unprotected, and a wait that it does not end. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from threefold.health.rules.judgement import way_out_by_sql
from threefold.kernel.output.finding import ANY_ORIGIN, Finding, Origin, Severity, Trait
from threefold.kernel.output.remedy import Command, Remedy
from threefold.protect.reports.stored_findings import with_facts_of_text

GOES_ON: Final = "guard"
UNLIMITED: Final = "guard-not-acting"
LIMITED_AGAIN: Final = Finding(UNLIMITED, Severity.OK, "saves no longer wait without a limit")
_GRACE_S: Final = 60.0  # the guard's recorder reports the end itself, unless it has died


def going_on(cause: str, room: str, *, detail: str = "", origin: Origin | None = None) -> Finding:
    """Return the finding that work goes on unprotected.

    ``cause`` is that of the guard's period, which sees only the primary. ``detail`` is what the stores show, and
    ``origin`` the part that has failed according to them. ``room`` is a sentence about the WAL that the primary can
    keep, and may be empty.
    """
    # A period keeps the form of earlier releases, which refuse a further field. So its facts are only in its text.
    period = with_facts_of_text(Finding(GOES_ON, Severity.CRITICAL, cause))
    why = f" ({detail})" if detail else ""
    failure = Finding(
        GOES_ON,
        Severity.CRITICAL,
        cause + why,
        Remedy(Command("status"), " shows the cause; the protection returns by itself"),
        # The DRaaS server needs no store to connect. A files agent does.
        origin=Origin.SERVICE if period.origin is Origin.SERVICE else origin or period.origin,
        explained_by=ANY_ORIGIN,
        traits=(Trait.GOES_ON,),
        plain_cause=period.plain.cause + why,
        outlook=room,
    )
    risk = f". A loss of the site would lose what is saved from now on. {room}"
    return failure.within("work goes on unprotected: ", risk.rstrip())


def period_ended(*, caught_up: bool) -> Finding:
    if caught_up:
        return Finding(
            GOES_ON,
            Severity.OK,
            "the stores have caught up: they have all that the primary has, and saves wait for them again",
        )
    text = "another primary has taken over: it may lack the saves of the unprotected period"
    return Finding(GOES_ON, Severity.OK, text, "keep the former primary's data folder: it has them")


def unlimited(reason: str, way_out: str) -> Finding:
    """Return the finding that the guard does not end the wait of commits. ``reason`` is the guard's message."""
    refusal = Finding(
        UNLIMITED,
        Severity.CRITICAL,
        reason,
        way_out,
        explained_by=ANY_ORIGIN,
        blocks_commits=True,
    )
    return refusal.extended("saves wait without a limit: ")


def guard_ended(way_out: str) -> Finding:
    """Return the finding that commits wait again, because the guard has ended during a period."""
    plain = unlimited("the service that limits the wait has ended", way_out)
    return replace(unlimited("the guard has ended", way_out), plain_cause=plain.cause)


def locked_out(refusal: str, remedy: str) -> Finding:
    """Return the finding that the primary refuses the logins of both the DRaaS server and the guard."""
    cause = Finding(
        UNLIMITED,
        Severity.CRITICAL,
        refusal,
        Remedy.of_steps(way_out_by_sql(), remedy),
        origin=Origin.SERVICE,
        blocks_commits=True,
    )
    return cause.within(after="; so saves wait without a limit, unless another machine protects them")


def left_open(open_faults: Collection[str], *, protected: bool) -> Iterator[Finding]:
    """End the faults that a guard has begun and not ended."""
    for fault in (GOES_ON, UNLIMITED):
        if protected and fault in open_faults:
            yield Finding(fault, Severity.OK, "saves are confirmed by the stores again", min_delay_s=_GRACE_S)
