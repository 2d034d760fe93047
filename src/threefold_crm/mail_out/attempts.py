"""Decides what follows an attempt to send a message: when it is tried again, and when it is given up. Pure.

A mail server's refusal concerns either the sending account or one message. Reply codes do not tell: 550 stands for a
daily limit and for an unknown recipient. So the words decide first, and `Judge` corrects them by what happens to other
messages.

`status_note` and `delivery_text` put the resulting state into words.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import Enum, StrEnum, auto
from typing import Any, Final

NO_ADDRESS: Final = "the customer has no e-mail address"
NO_RECIPIENT: Final = "the issue or the recipient was deleted or deactivated"
OTHER_CUSTOMER: Final = "the issue has another customer now"
ON_HOLD: Final = "this database is a copy or an earlier state, so e-mail waits until you release it in Outgoing mail"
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


_MIN_RECIPIENTS: Final = 3  # that are refused in a row with the same unknown words
_MAX_LENGTH: Final = 1000
_NAMES: Final = re.compile(r"(?<!\S)\S*(?:@|://)\S*")
# Only the account's own provider says this, so it also counts in a bounce.
_OWN_LIMIT: Final = re.compile(
    r"daily (\w+ ){0,2}(sending|relay|message) (limit|quota)|limit for sending|reached a gmail sending limit"
    r"|peak smtp relay limit|submission( |\.exception:)?quota"  # Exchange: also the sender's full mailbox
    r"|exceeded the max (emails|defers)|bad outbound sender|\b5\.(1\.90|7\.23[236]|7\.705)\b"
)
_NO_SUCH_ADDRESS: Final = re.compile(
    r"(?<![\d.])[45]\.(1\.([1-356]|10)|7\.50[45])(?!\.?\d)|not exist|unroute?able|user doesn't have a"
    r"|(unknown|no such|invalid|bad) (user|recipient|mailbox|address(?! error)|domain)"
    r"|(user|recipient|host) unknown|(user|recipient|mailbox|domain name) (is )?not found"
    r"|5\.4\.1 (all )?recipient address|5\.5\.0 requested action not taken: mailbox unavailable"  # Microsoft
)
_MESSAGE: Final = re.compile(
    rf"{_NO_SUCH_ADDRESS.pattern}|(?<![\d.])[45]\.(2\.([123]|12[12])|3\.4|7\.13[3-6])(?!\.?\d)"
    r"|\bsize\b|too (large|big|long)|virus|presents a potential|storage|disk quota|over ?quota"
    r"|mailbox (is )?(full|quota|disabled)|is receiving|suppress|gr[ae]ylist|authorized recipients|hop count"
    r"|recipient('s)? (account|mailbox|thread)|(to|for) this (recipient|address)"
    r"|recipient address rejected: (user |account |mailbox )+(is |has been )?(disabled|suspended|locked)"
)
_LIMIT: Final = re.compile(
    r"\b[45]\.4\.5\b|quota|throttl|rate.?limit|\bcredits?\b|too (many|much) (e-?mail|mail|message|connection|login|rec)"
    r"|(daily|hourly|monthly|sending|send|relay) (limit|rate)|limit.{0,40}(exceed|reached)|(exceed|reached).{0,60}limit"
)
_SENDER: Final = re.compile(r"sender (address|verify|identity)|from address|send ?as ?denied|client host|5\.1\.[78]\b")
_BLOCKED: Final = re.compile(
    r"\b5\.7\.(8|57|60|50[1-3]|708|750)\b|(relay(ing)?|sending) (access )?(denied|not)"
    r"|(unable|permitted|allowed) to relay|credentials for relay|authenticat\w+ (is )?required|not authenticated"
    r"|not (allowed|authori[sz]ed) to (send|perform)|not verified|unverified"
    r"|(account|sending|sender|outgoing mail).{0,40}(suspended|paused|locked|disabled)|outboundspam"
)


class Result(StrEnum):
    """How an attempt ended."""

    ACCEPTED = "accepted"  # the mail server took the message
    REJECTED = "rejected"  # permanently
    DEFERRED = "deferred"  # the mail server certainly does not have it
    HELD = "held"  # deferred for a reason that concerns the account, so the queue pauses
    UNKNOWN = "unknown"  # no answer to the last byte


@dataclass(frozen=True, slots=True)
class SendingOutcome:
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


def outcome_of_reply(code: int, text: str) -> SendingOutcome:
    """The meaning of a mail server's reply to a recipient or to a message."""
    reply = " ".join([str(code), *printable(text).split()])
    if 200 <= code < 300:
        return SendingOutcome(Result.ACCEPTED, reply=reply)
    return SendingOutcome(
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


class RefusalCause(Enum):
    LIMIT = auto()  # of the account; it ends by itself
    BLOCKED = auto()  # the account may not send
    MESSAGE = auto()  # the recipient or the content
    UNKNOWN = auto()


def is_own_limit(text: str) -> bool:
    """Whether the text of a bounce says that the account's provider did not pass the message on."""
    return bool(_OWN_LIMIT.search(_plain(text)))


def is_unknown_address(reply: str) -> bool:
    """Whether a refusal or a bounce says that the recipient's address does not exist."""
    return cause_of(reply) is RefusalCause.MESSAGE and bool(_NO_SUCH_ADDRESS.search(_plain(reply)))


def cause_of(reply: str, recipient: str = "") -> RefusalCause:
    text = _plain(reply)
    names_recipient = bool(recipient) and recipient.lower() in reply.lower()
    about_sender = _SENDER.search(text)
    if _OWN_LIMIT.search(text):
        return RefusalCause.LIMIT
    if not about_sender and (_MESSAGE.search(text) or (names_recipient and "verified" in text)):
        return RefusalCause.MESSAGE
    if _LIMIT.search(text):
        return RefusalCause.LIMIT
    if about_sender or _BLOCKED.search(text):
        return RefusalCause.BLOCKED
    return RefusalCause.MESSAGE if names_recipient and ".7." not in text else RefusalCause.UNKNOWN  # X.7.X: a policy


def without_recipient(text: str, recipient: str) -> str:
    """A refusal of the account is logged, and shown with the messages to other customers."""
    return re.sub(re.escape(recipient), "recipient", text, flags=re.IGNORECASE) if recipient else text


def _plain(text: str) -> str:
    """Return a server's reply in lower case, and without addresses and links, which can contain any word."""
    return " ".join(_NAMES.sub("", text[:_MAX_LENGTH].lower()).split())


class Judge:
    """Sees the outcomes of one sender in their order."""

    def __init__(self) -> None:
        self._account_works = False
        self._words: list[str] = []
        self._refused: set[str] = set()  # the recipients that got these words

    def note_accepted(self) -> None:
        self._account_works = True
        self._refused.clear()

    def review(self, outcome: SendingOutcome, recipient: str, *, was_held: bool) -> SendingOutcome:
        """The outcome of a failed attempt, as HELD if it concerns the account. ``was_held``: so was the last one."""
        cause = cause_of(outcome.reply, recipient)
        if not outcome.reply or cause is RefusalCause.MESSAGE:
            return outcome
        account_works, self._account_works = self._account_works, False
        if was_held and account_works:  # refused before and after a message that passed
            return replace(outcome, result=Result.DEFERRED) if cause is RefusalCause.LIMIT else outcome
        words = [word for word in _plain(outcome.reply).split() if word.strip(".,:;").isalpha()]
        if words != self._words:
            self._words, self._refused = words, set()
        self._refused.add(recipient)
        if cause is RefusalCause.UNKNOWN and not was_held and len(self._refused) < _MIN_RECIPIENTS:
            return outcome
        return replace(outcome, result=Result.HELD)
