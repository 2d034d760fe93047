"""Chooses the reason with which a page leads: the cause, as in the alerts. No I/O."""

from __future__ import annotations

from dataclasses import replace

from threefold.health.rules.cause_words import what_happened
from threefold.health.rules.causes import Event, events_of
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.finding import Finding, Origin
from threefold.protect.primary.commit_wait import GOES_ON


def with_cause_first(status: ProtectionStatus) -> ProtectionStatus:
    """Put the causes before their consequences. That work goes on unprotected stays first, with its cause next."""
    events = events_of(status.assessment.reasons)
    reasons = dict.fromkeys([*map(_cause_of, events), *status.assessment.reasons])
    ordered = sorted(reasons, key=lambda each: each.text != GOES_ON)
    return replace(status, assessment=replace(status.assessment, reasons=tuple(ordered)))


def _cause_of(event: Event) -> Finding:
    """Return the event's cause. The finding of one store does not say that several have failed."""
    if event.origin is Origin.STORES and event.cause.kind == "store":
        return replace(event.cause, id="stores", cause=what_happened(event))
    return event.cause
