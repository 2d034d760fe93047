"""The messages that e-mail and webhook deliver. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any, Final

from threefold.engine.undo.alerts.beacon import Alert
from threefold.operations.monitoring.fault_log import FaultEntry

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


def fault_message(system: str, entry: FaultEntry) -> Message:
    at, since = (datetime.fromtimestamp(int(each), UTC) for each in (entry.happened or entry.at, entry.since))
    kind = entry.fault.partition("/")[0]
    is_critical = kind in _CRITICAL or (entry.critical and kind != "files")
    severity = "critical" if is_critical else "warning"
    headline = f"{system}: {severity.upper() if entry.began else 'RESOLVED'}: "
    period = f"Since {_moment(since)}" if entry.began else f"It lasted from {_moment(since)} to {_moment(at)}"
    text = f"{headline}{entry.text}\n{period}, reported by {entry.sender}."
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
    subject = headline + entry.text.partition(": ")[0]
    return Message(entry.id, event, system, subject, text + (f"\nHint: {entry.hint}" if entry.hint else ""), facts)


def mass_change_message(system: str, alert: Alert) -> Message:
    facts = asdict(alert)
    del facts["pending"]
    subject = f"{system}: mass change in database {alert.database}"
    text = f"{subject} at {_moment(datetime.fromisoformat(alert.at))}. {alert.summary}."
    text += "".join(f" {mark.capitalize()}." for mark in alert.marks)
    if alert.command:
        text += f" To preview its undo: `{alert.command}`"
    return Message(alert.id, "mass_change", system, subject, text, facts)


def trial_message(system: str, message_id: str, host: str) -> Message:
    text = f"{system}: this is a test of the alerts, sent by Threefold on {host}. No action is needed."
    return Message(message_id, "test", system, f"{system}: test message", text, {})


def _moment(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M:%S} UTC"
