"""Turns the bytes of an e-mail message into text, files and the facts that decide how it is filed. Pure.

`parse` accepts any bytes and raises no error. A message that cannot be read has a `finding`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from email import utils
from typing import Final, NamedTuple

from threefold.crm.mail_in import bodies, bounces, charsets, mime, quotes, screening
from threefold.crm.mail_in.bodies import File
from threefold.crm.mail_in.bounces import Bounce
from threefold.crm.mail_in.mime import Part
from threefold.crm.mail_in.screening import Category, Finding

MAX_FILES_SIZE: Final = 25 * 2**20
MAX_MESSAGE_SIZE: Final = 40 * 2**20  # base64 makes 25 MiB of files a message of 35 MiB
HEAD_SIZE: Final = 256 * 2**10  # this much of a larger message is read and kept
MAX_TEXT_LENGTH: Final = 20_000
MAX_LINE_LENGTH: Final = 200  # of a subject, a name and an address
_MAX_QUOTED_LENGTH: Final = 100_000
_MAX_REFERENCES: Final = 50
_MAX_PEOPLE: Final = 100  # of one header
_WHOLE_TEXT: Final = "message.txt"
_SHORTENED: Final = f"\n\n[The whole text is in the file {_WHOLE_TEXT}.]"
_IDENTIFYING_HEADERS: Final = ("message-id", "date", "from", "to", "cc", "subject", "in-reply-to")
_RECIPIENT_HEADERS: Final = ("to", "cc", "delivered-to", "x-original-to", "envelope-to")
_ADDRESS: Final = re.compile(r"[^\s@<>\",;:()\[\]\\]{1,64}@(?:[\w-]{1,63}\.){1,10}[\w-]{1,63}")
# A Python with strict parsing returns no address at all for a malformed header, and `_person` repairs those.
_LENIENT: Final = {"strict": False} if getattr(utils, "supports_strict_parsing", False) else {}
# One entry of a list of addresses. Outlook separates them with semicolons.
_ENTRY: Final = re.compile(r'(?>"(?>\\.|[^"\\]){0,300}+"|\([^()]*+\)|[^,;])++')


class Person(NamedTuple):
    """``address`` is in lower case."""

    name: str
    address: str


@dataclass(frozen=True, slots=True)
class Mail:
    """One message. All text is valid for the fields of a record.

    ``fingerprint``: the same for each copy of the message. ``references``: Message-IDs, the newest first.
    ``finding``: why it is not an ordinary message of a person. ``raw``: its source, or the start of a too large one.
    ``mailer``: the address in From, if ``sender`` is taken from Reply-To.
    ``author``: who wrote the message, if a rule of the sender's mailbox forwarded it.
    """

    fingerprint: bytes
    raw: bytes = field(default=b"", repr=False)
    message_id: str = ""
    references: tuple[str, ...] = ()
    sender: str = ""
    sender_name: str = ""
    mailer: str = ""
    reply_to: str = ""
    reply_to_name: str = ""
    reply_to_all: tuple[Person, ...] = ()
    to: tuple[Person, ...] = ()
    cc: tuple[Person, ...] = ()
    recipients: tuple[str, ...] = ()
    subject: str = ""
    text: str = ""
    quoted: str = ""
    files: tuple[File, ...] = ()
    notes: tuple[str, ...] = ()
    finding: Finding | None = None
    bounce: Bounce | None = None
    accepts_receipt: bool = False
    author: Person | None = None


def parse(raw: bytes, size: int = 0) -> Mail:
    """Read a message. ``size``: the size of the whole message, if ``raw`` is only its start."""
    size = max(size, len(raw))
    is_cut = size > MAX_MESSAGE_SIZE
    raw = raw[:HEAD_SIZE] if is_cut else raw
    mail = Mail(hashlib.sha256(raw).digest(), raw)
    try:
        mail = _with_headers(raw)
        mail = _with_content(mail)
    except mime.TooComplex as error:
        mail = _unreadable(mail, f"The message cannot be read: {error}.")
    except Exception:  # noqa: BLE001 - the standard library raises many kinds for broken messages
        mail = _unreadable(mail, "The message cannot be read: its format is invalid.")
    return _too_large(mail, size) if is_cut else mail


def from_author(mail: Mail, own_addresses: Collection[str]) -> Mail:
    """A message that a rule forwarded as its author's, if the mailbox has the CRM's domain or the CRM is the author."""
    if mail.author is None:
        return mail
    name, address = mail.author
    domains = {each.lower().rpartition("@")[2] for each in own_addresses if each}
    if mail.sender.rpartition("@")[2] not in domains and not screening.is_own_address(address, own_addresses):
        return mail
    note = "A mailbox rule forwarded this e-mail. The sender is the one that the forwarded message names."
    subject = quotes.FORWARD_SUBJECT.sub("", mail.subject, 1)
    mail = replace(mail, to=(), cc=(), reply_to="", reply_to_name="", reply_to_all=())  # those of the rule
    return replace(mail, sender=address, sender_name=name, subject=subject, notes=(note, *mail.notes))


def _with_headers(raw: bytes) -> Mail:
    headers = mime.read_headers(raw)
    label = headers.parameter("charset")
    name, sender = _person(headers.header("from") or headers.header("sender"), label)
    reply_to_name, reply_to = _person(headers.header("reply-to"), label)
    accepts_receipt = screening.accepts_receipt(headers, sender)
    mailer = ""
    if reply_to and screening.is_no_reply(sender):  # the contact form of a web site
        mailer, name, sender = sender, reply_to_name, reply_to
    references = mime.message_ids(headers.header("in-reply-to"))
    references += reversed(mime.message_ids(headers.header("references")))
    recipients = " ".join(str(value) for each in _RECIPIENT_HEADERS for value in headers.get_all(each, [])[:5])
    return Mail(
        fingerprint=_fingerprint(headers, mime.split(raw)[1]),
        raw=raw,
        message_id=next(iter(mime.message_ids(headers.header("message-id"))), ""),
        references=tuple(dict.fromkeys(references))[:_MAX_REFERENCES],
        sender=sender,
        sender_name=name,
        mailer=mailer,
        reply_to=reply_to,
        reply_to_name=reply_to_name,
        reply_to_all=_people(headers, "reply-to", label),
        to=_people(headers, "to", label),
        cc=_people(headers, "cc", label),
        recipients=tuple(dict.fromkeys(_ADDRESS.findall(charsets.clean(recipients))))[:100],
        subject=charsets.header_text(headers.header("subject"), label),
        accepts_receipt=accepts_receipt,
    )


def _fingerprint(headers: Part, body: bytes) -> bytes:
    """A hash of what the author wrote. Headers that servers add differ between two deliveries, and so do line ends.

    Without Message-ID and Date, only the Received headers tell two messages with the same words apart.
    """
    is_dated = headers.header("message-id") or headers.header("date")
    names = _IDENTIFYING_HEADERS if is_dated else (*_IDENTIFYING_HEADERS, "received")
    digest = hashlib.sha256()
    for name in names:
        digest.update(" ".join(headers.header(name).split()).encode("latin-1", "surrogateescape") + b"\n")
    digest.update(body.replace(b"\r", b"").replace(b"\0", b"\x80").rstrip())  # IMAP servers send NUL as 0x80
    return digest.digest()


def _people(headers: Part, name: str, label: str) -> tuple[Person, ...]:
    """Each valid address of a header once. Entries are read singly, so that an invalid one does not hide the others."""
    people: dict[str, Person] = {}
    surname = ""  # of "Roth, Hanna <address>" without quotation marks
    for entry in _ENTRY.findall(",".join(map(str, headers.get_all(name, [])[:5])))[: 2 * _MAX_PEOPLE]:
        person = Person(*_person(surname + entry if "<" in entry else entry, label))
        surname = "" if "@" in entry or ":" in entry else f"{entry},"
        if person.address:
            people.setdefault(person.address, person)
    return tuple(people.values())[:_MAX_PEOPLE]


def _person(header: str, label: str) -> tuple[str, str]:
    """The name and the address in a header. Words are decoded last, so that a name cannot pose as the address."""
    try:
        pairs = utils.getaddresses([header[:1000]], **_LENIENT)
    except RecursionError:  # nested comments
        pairs = []
    in_brackets = re.search(r"<([^<>]*)>[^<>]*$", header) if header.count("<") == 1 else None
    if in_brackets and len(pairs) != 1:  # a comma or an address in a name without quotation marks
        pairs = [(header[: in_brackets.start()], in_brackets[1])]
    for name, address in pairs:
        decoded = charsets.clean(charsets.decode(address.encode("latin-1", "surrogateescape"))).strip().lower()
        if _ADDRESS.fullmatch(decoded) and len(decoded) <= MAX_LINE_LENGTH:
            return charsets.header_text(name, label).strip("\"' ")[:MAX_LINE_LENGTH].strip(), decoded
    return charsets.header_text(header, label).strip("<> ")[:MAX_LINE_LENGTH].strip(), ""


def _author(text: str, files: list[File]) -> Person | None:
    """The sender of a forwarded message, which is the text or an attachment."""
    attached = (mime.read_headers(each.data) for each in files if each.media_type == "message/rfc822")
    line = re.sub(r"\[mailto:([^\]]*)\]", r"<\1>", re.sub(r" ?<mailto:[^<>]*>", "", quotes.forwarded_author(text)))
    header = line.encode().decode("ascii", "surrogateescape") or next((each.header("from") for each in attached), "")
    person = Person(*_person(header, ""))
    return person if person.address else None


def _with_content(mail: Mail) -> Mail:
    budget = mime.Budget()
    message = mime.read(mail.raw, budget)
    content = bodies.content_of(message, budget)
    body = content.text
    bounce = bounces.bounce_of(
        message, mail.subject, body, is_automatic_reply=screening.is_automatic_subject(mail.subject)
    )
    if screening.is_forward_by_rule(message, mail.sender, mail.subject):
        mail = replace(mail, author=_author(body, content.files), accepts_receipt=False)
    finding = screening.finding_of(
        message, mail.sender, mail.subject, bounce, mail.author.address if mail.author else ""
    )
    whole = body if len(mail.subject) <= MAX_LINE_LENGTH else f"{mail.subject}\n\n{body}".rstrip()
    text, quoted = quotes.split(whole, mail.subject, has_references=bool(mail.references), to=mail.to + mail.cc)
    files, is_too_large = content.files, sum(len(each.data) for each in content.files) > MAX_FILES_SIZE
    if len(text) > MAX_TEXT_LENGTH or len(quoted) > _MAX_QUOTED_LENGTH:
        files = [File(_WHOLE_TEXT, "text/plain", whole.encode()[:MAX_FILES_SIZE]), *files]
    mail = replace(
        mail,
        subject=_one_line(mail.subject),
        text=_shortened(text, MAX_TEXT_LENGTH),
        quoted=_shortened(quoted, _MAX_QUOTED_LENGTH),
        files=tuple(files),
        notes=tuple(dict.fromkeys(content.notes))[:10],
        finding=finding,
        bounce=bounce,
    )
    return _too_large(mail, len(mail.raw)) if is_too_large else mail


def _shortened(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: limit - len(_SHORTENED)] + _SHORTENED


def _one_line(text: str) -> str:
    return text if len(text) <= MAX_LINE_LENGTH else text[: MAX_LINE_LENGTH - 1] + "…"


def _unreadable(mail: Mail, reason: str) -> Mail:
    """The message with its source as its only file."""
    files = (File("message.eml", "message/rfc822", mail.raw),) if 0 < len(mail.raw) <= MAX_FILES_SIZE else ()
    finding = Finding(Category.UNREADABLE, reason)
    return replace(mail, subject=_one_line(mail.subject), files=files, notes=(reason,), finding=finding)


def _too_large(mail: Mail, size: int) -> Mail:
    reason = (
        f"The message has {size / 2**20:.0f} MiB, and its files exceed the limit of {MAX_FILES_SIZE // 2**20} MiB. "
        "The files were not kept. Open the message in the mailbox, or ask the sender for a link."
    )
    return replace(mail, raw=mail.raw[:HEAD_SIZE], files=(), finding=Finding(Category.TOO_LARGE, reason))
