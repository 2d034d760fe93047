"""The messages that e-mail and webhook deliver. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from textwrap import shorten
from typing import Any, Final

from threefold.health.alerts.fault_log import FaultEntry

_STAGES: Final = {"worse": "it got worse: ", "continues": "not over yet: ", "reminder": "reminder: "}
_SUBJECT_CHARACTERS: Final = 120
_MAY_BE_OUTDATED: Final = "The state may have changed since then. `threefold status` shows the present one."
# Receivers rely on these kinds being critical, and on "files" being a warning. Other alerts follow their finding.
_CRITICAL: Final = frozenset(
    {
        "protection",
        "source",
        "files-agent",
        "loss",
        "loss-unknown",
        "writable-servers",
        "guard",
        "guard-not-acting",
        "not-production",
    }
)


@dataclass(frozen=True, slots=True)
class Message:
    """An alert or other notification, for delivery by e-mail or webhook.

    ``id`` is the same for each attempt to deliver it. ``facts`` holds further fields of the webhook's JSON.
    """

    id: str
    event: str
    system: str
    subject: str
    text: str
    facts: Mapping[str, Any]


def fault_message(system: str, entry: FaultEntry, *, is_late: bool = False) -> Message:
    """Build the message for an entry of the fault log. ``is_late`` says that its delivery was held up."""
    if is_late and not entry.began:
        entry = _as_of_its_time(entry)
    return _event_message(system, entry) if entry.is_event else _single_message(system, entry)


def _as_of_its_time(entry: FaultEntry) -> FaultEntry:
    """Reword the end of a fault, so that it says nothing about the present.

    An undelivered entry stays in the stores. After a disaster, the new server sends it before anything is protected.
    """
    _, ended = _times(entry)
    text = f"delayed message, as of {_moment(ended)}, {entry.text}"
    then = entry.telling.meaning  # it can name commits that are lost, and faults that remain
    meaning = f"{_MAY_BE_OUTDATED} As of that time: {then}" if then else _MAY_BE_OUTDATED
    return replace(entry, text=text, telling=replace(entry.telling, meaning=meaning))


def _event_message(system: str, entry: FaultEntry) -> Message:
    """Build the message about an event, which has all fields of a single fault's."""
    told = entry.telling
    single = _single_message(system, replace(entry, fault=told.lead))

    label = single.facts["severity"].upper() if entry.began else "RESOLVED"
    headline = f"{system}: {label}: {_STAGES.get(told.stage, '')}{entry.text}"
    advice = f"What to do: {entry.hint}" if entry.hint else ""
    host = entry.sender.rpartition(" on ")[2]
    lines = [headline, told.meaning, advice, f"{_period(entry)}, reported from {host}."]

    faults = [{"fault": fault, "summary": text} for fault, text in told.faults]
    facts = {**single.facts, "stage": told.stage, "meaning": told.meaning, "faults": faults}
    subject = shorten(headline, _SUBJECT_CHARACTERS, placeholder=" ...")
    return replace(single, subject=subject, text="\n".join(filter(None, lines)), facts=facts)


def _times(entry: FaultEntry) -> tuple[datetime, datetime]:
    """Return when the fault began, and the time of this entry."""
    return datetime.fromtimestamp(int(entry.since), UTC), datetime.fromtimestamp(int(entry.time), UTC)


def _period(entry: FaultEntry) -> str:
    since, at = map(_moment, _times(entry))
    return f"Since {since}" if entry.began else f"It lasted from {since} to {at}"


def _single_message(system: str, entry: FaultEntry) -> Message:
    since, at = _times(entry)
    kind = entry.fault.partition("/")[0]
    is_critical = kind in _CRITICAL or (entry.critical and kind != "files")
    severity = "critical" if is_critical else "warning"
    headline = f"{system}: {severity.upper() if entry.began else 'RESOLVED'}: "
    text = f"{headline}{entry.text}\n{_period(entry)}, reported by {entry.sender}."
    if entry.hint:
        text += f"\nHint: {entry.hint}"

    facts = {
        "fault": entry.fault,
        "severity": severity,
        "summary": entry.text,
        "hint": entry.hint,
        "since": since.isoformat(),
        "at": at.isoformat(),
        "sender": entry.sender,
    }
    event = "fault_began" if entry.began else "fault_ended"
    subject = headline + entry.text.partition(": ")[0]  # only shortened; the body has the whole text
    return Message(id=entry.id, event=event, system=system, subject=subject, text=text, facts=facts)


def trial_message(system: str, message_id: str, host: str) -> Message:
    text = f"{system}: this is a test of the alerts, sent by Threefold on {host}. No action is needed."
    return Message(id=message_id, event="test", system=system, subject=f"{system}: test message", text=text, facts={})


def _moment(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M:%S} UTC"
