"""The types of events that notify employees, their default channels, and their texts. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Channels:
    """Where a user is notified of one type of event."""

    on_page: bool = True
    by_mail: bool = False


@dataclass(frozen=True, slots=True)
class EventType:
    """A type of event of which users can be notified.

    ``label`` is its name in the settings. ``one`` and ``many`` are the texts for one record and for a bulk change. A
    ``secondary`` event is left out if the same transaction has notified the user of the same record.
    """

    name: str
    label: str
    one: str
    many: str
    default: Channels = Channels()
    secondary: bool = False


MENTION: Final = EventType(
    "mention",
    "A colleague mentions me",
    "{who} mentioned you",
    "{who} mentioned you in {count} records",
    Channels(by_mail=True),
)
ASSIGNED: Final = EventType(
    "assigned",
    "An issue is assigned to me",
    "{who} assigned an issue to you",
    "{who} assigned {count} issues to you",
    Channels(by_mail=True),
)
CUSTOMER: Final = EventType(
    "customer",
    "The customer writes in one of my issues",
    "{customer} replied",
    "Customers replied in {count} issues",
    secondary=True,
)
ANSWER: Final = EventType(
    "answer",
    "A colleague answers in one of my issues",
    "{who} answered the customer",
    "{who} answered in {count} issues",
    secondary=True,
)
NOTE: Final = EventType(
    "note",
    "A colleague adds a note to one of my issues",
    "{who} added an internal note",
    "{who} added notes to {count} issues",
    secondary=True,
)
STATUS: Final = EventType(
    "status",
    "The status of one of my issues changes",
    "{who} set the status to {status}",
    "{who} changed the status of {count} issues",
    secondary=True,
)
ESCALATED: Final = EventType(
    "escalated",
    "An overdue issue is escalated",
    "An overdue issue was escalated",
    "{count} overdue issues were escalated",
)
UNASSIGNED: Final = EventType(
    "unassigned",
    "A new issue is not assigned to anyone",
    "New issue from {customer}",
    "{count} new issues are not assigned",
    Channels(on_page=False),
    secondary=True,
)
AGREEMENT: Final = EventType(
    "agreement",
    "An agreement of the plan ends soon (administrators only)",
    "An agreement of the plan {status}",
    "{count} agreements of the plan end soon",
    Channels(by_mail=True),
)
REPORT: Final = EventType(
    "report",
    "A customer's report waits at the emergency desk (administrators only)",
    "A new report waits at the emergency desk",
    "{count} new reports wait at the emergency desk",
    Channels(by_mail=True),
)
EVENT_TYPES: Final = {
    each.name: each
    for each in (MENTION, ASSIGNED, CUSTOMER, ANSWER, NOTE, STATUS, ESCALATED, UNASSIGNED, AGREEMENT, REPORT)
}


def headline(event: EventType, count: int, *, who: str | None, customer: str | None, status: str) -> str:
    """What happened, in one sentence without a full stop. ``who``: None for a change that no user made."""
    text = event.one if count == 1 else event.many
    return text.format(who=who or "The system", customer=customer or "A customer", status=status, count=f"{count:,}")


def link(event: EventType, kind: str, record: object, user: object) -> str:
    """The page of the record. For a bulk change (``record`` is None), the list that contains its records."""
    if event is AGREEMENT:
        return "/plan/agreements"
    if record is not None:
        return f"/records/{kind}/{record}"
    if event is REPORT:
        return "/desk"
    if event is ASSIGNED:
        return f"/records/{kind}?assignee_id={user}"
    return "/queue?show=unassigned" if event is UNASSIGNED else f"/records/{kind}"
