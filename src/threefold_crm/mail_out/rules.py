"""When a message is tried again, when it is given up, and how its state is put into words. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Any, Final

NO_ADDRESS: Final = "the customer has no e-mail address"
NO_RECIPIENT: Final = "the issue or the recipient was deleted or deactivated"
OTHER_CUSTOMER: Final = "the issue has another customer now"
NOT_CONFIGURED: Final = "no mail server configured"
ID_HEADER: Final = "X-Threefold-ID"  # repeats the Message-ID, which a relay may replace
OUTREACH: Final = "outreach"  # the purpose of e-mail about an incident
# Why a customer gets no outreach. These texts are stored, and they are part of statements.
OPTED_OUT: Final = "the customer opted out"
SAME_ADDRESS: Final = "another contact with this address gets the message"
MERGED: Final = "the customer got the message before a merge"
DELETED: Final = "the contact was deleted"
ERASED: Final = "the contact was erased"
STOPPED: Final = "the message was stopped"
REPLACED: Final = "a newer message replaced it"
_LIFETIMES: Final = dict.fromkeys(("answer", "copy"), timedelta(days=5))  # RFC 5321, 4.5.4.1
_AUTOMATIC_LIFETIME: Final = timedelta(days=1)  # a later receipt or notification would only confuse
_FIRST_RETRY_S: Final = 30.0
_MAX_RETRY_S: Final = 3600.0


class Result(StrEnum):
    """How an attempt ended."""

    ACCEPTED = "accepted"  # the mail server took the message
    REJECTED = "rejected"  # permanently
    DEFERRED = "deferred"  # the mail server certainly does not have it
    HELD = "held"  # deferred for a reason that concerns the account, so the queue pauses
    UNKNOWN = "unknown"  # no answer to the last byte


@dataclass(frozen=True, slots=True)
class Outcome:
    result: Result
    reason: str = ""
    reply: str = ""  # of the mail server, to the recipient or the message


@dataclass(frozen=True, slots=True)
class DeliveryText:
    """The state of a message for people. ``tone``: the colour of its badge."""

    text: str
    tone: str


def lifetime(purpose: str) -> timedelta:
    """How long a message waits for a mail server. So setting one up does not send the messages of past months."""
    return _LIFETIMES.get(purpose, _AUTOMATIC_LIFETIME)


def retry_delay(attempts: int, chance: float) -> timedelta:
    """The pause after that many attempts: it doubles up to an hour. ``chance``: from 0 to 1."""
    return timedelta(seconds=min(_FIRST_RETRY_S * 2 ** min(attempts - 1, 10), _MAX_RETRY_S) * (0.75 + chance / 4))


def outcome_of_reply(code: int, text: str) -> Outcome:
    """The meaning of a mail server's reply to a recipient or to a message."""
    reply = " ".join([str(code), *printable(text).split()])
    if 200 <= code < 300:
        return Outcome(Result.ACCEPTED, reply=reply)
    return Outcome(
        Result.REJECTED if 500 <= code < 600 else Result.DEFERRED, f"the mail server answered {reply}", reply
    )


def printable(text: str) -> str:
    """A server's words as PostgreSQL can store them. Bytes that are not UTF-8 arrive as surrogates."""
    return text.replace("\0", "").encode(errors="replace").decode()


def status_note(mail: Mapping[str, Any]) -> str:
    """A sentence to append if the status of the case waits for this answer."""
    waits = mail["clock"] == "unsent" and mail["sets_status"]
    return f" The status changes to {mail['sets_status']} when it is sent." if waits else ""


def delivery_text(mail: Mapping[str, Any], server: Mapping[str, Any]) -> DeliveryText:
    """Put the state of an outgoing message into words for employees, with a colour.

    ``mail`` is a row of crm.outgoing_mail, and ``server`` the row of crm.mail_server.
    """
    state, error = mail["state"], mail["error"]
    if state == "sent":
        return DeliveryText("Sent, possibly twice" if mail["in_doubt"] else "Sent", "green")
    if state == "cancelled" and mail["in_doubt"]:
        return DeliveryText(f"Possibly sent, and not repeated: {error}", "amber")
    if state == "failed":
        return DeliveryText(f"Not sent: {error}" if error == NO_ADDRESS else f"Delivery failed: {error}", "red")
    if state == "cancelled":
        return DeliveryText(f"Not sent: {error}", "grey")
    if state == "sending":
        return DeliveryText("Being sent", "blue")
    if not server["configured"]:
        return DeliveryText(f"Not sent: {NOT_CONFIGURED}", "amber")
    if reason := server["error"] or error:
        return DeliveryText(f"Not sent yet: {reason}", "amber")
    return DeliveryText("Waiting to be sent", "blue")
