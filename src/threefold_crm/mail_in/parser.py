"""Turns the bytes of an e-mail message into text, files and the facts that decide how it is filed. Pure.

`parse` accepts any bytes and raises no error. A message that cannot be read has a `finding`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from threefold_crm.mail_in import automatic_mail, bodies, charsets, mailing_lists, mime, quotes
from threefold_crm.mail_in.automatic_mail import Bounce, Category, SetAsideReason
from threefold_crm.mail_in.bodies import IncomingFile, MailContent
from threefold_crm.mail_in.mailing_lists import MailingList
from threefold_crm.mail_in.mime import MimePart, Person

MAX_FILES_SIZE: Final = 25 * 2**20
MAX_MESSAGE_SIZE: Final = 40 * 2**20  # base64 makes 25 MiB of files a message of 35 MiB
HEAD_SIZE: Final = 256 * 2**10  # this much of a larger message is read and kept
MAX_TEXT_LENGTH: Final = 20_000
MAX_LINE_LENGTH: Final = 200  # of a subject
_MAX_QUOTED_LENGTH: Final = 100_000
_MAX_REFERENCES: Final = 50
_MAX_ADDRESSES: Final = 5000
_WHOLE_TEXT: Final = "message.txt"
_SHORTENED: Final = f"\n\n[The whole text is in the file {_WHOLE_TEXT}.]"
# A large document or recording in base64. The standard library needs a second for the lines of 20 MiB.
_LARGE_FILE: Final = re.compile(
    rb"(\n(?i:Content-Type): (?:application/(?:pdf|zip|msword|vnd\.o)|audio/|video/)[^\n]{0,999}\n"
    rb"(?:[^\r\n]{1,999}\r?\n){0,20}\r?\n)[A-Za-z0-9+/=\r\n]{100000,}+"
)
_IDENTIFYING_HEADERS: Final = ("message-id", "date", "from", "to", "cc", "subject", "in-reply-to")
_RECIPIENT_HEADERS: Final = ("to", "cc", "delivered-to", "x-original-to", "envelope-to")


@dataclass(frozen=True, slots=True)
class Remark:
    """What an employee added to a forwarded message. Only employees may see it."""

    employee: Person
    text: str
    files: tuple[IncomingFile, ...]


@dataclass(frozen=True, slots=True)
class Mail:
    """One message. All text is valid for the fields of a record.

    ``fingerprint``: the same for each copy of the message. ``references``: Message-IDs, the newest first.
    ``finding``: why it is not an ordinary message of a person. ``raw``: its source, or the start of a too large one.
    ``mailer``: the address in From, if ``sender`` is taken from Reply-To.
    ``shared_mailbox``: the sender, if the message is a forward from a mailbox that may be the company's.
    ``author``: who wrote the message, if a rule of the sender's mailbox forwarded it.
    ``via``: the list that passed it on. ``list_name``: by which an employee can accept that list.
    ``has_html``: the source has the text as HTML. ``addresses``: all that its headers and texts name.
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
    files: tuple[IncomingFile, ...] = ()
    notes: tuple[str, ...] = ()
    finding: SetAsideReason | None = None
    bounce: Bounce | None = None
    accepts_receipt: bool = False
    author: Person | None = None
    via: MailingList | None = None
    list_name: str = ""
    has_html: bool = False
    addresses: tuple[str, ...] = ()
    remark: Remark | None = None
    shared_mailbox: str = ""

    @property
    def named_by(self) -> str:
        """The address of the list in From, if ``sender`` is the author that this list names."""
        return self.via.address if self.via and self.via.author else ""


def parse(raw: bytes, size: int = 0) -> Mail:
    """Read a message. ``size``: the size of the whole message, if ``raw`` is only its start."""
    size = max(size, len(raw))
    is_cut = size > MAX_MESSAGE_SIZE
    raw = raw[:HEAD_SIZE] if is_cut else raw
    mail = Mail(hashlib.sha256(raw).digest(), raw)
    try:
        mail = headers_of(raw)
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
    if mail.sender.rpartition("@")[2] not in domains and not automatic_mail.is_own_address(address, own_addresses):
        return mail
    note = "A mailbox rule forwarded this e-mail. The sender is the one that the forwarded message names."
    subject = quotes.FORWARD_SUBJECT.sub("", mail.subject, 1)
    mail = replace(mail, to=(), cc=(), reply_to="", reply_to_name="", reply_to_all=())  # those of the rule
    return replace(mail, sender=address, sender_name=name, subject=subject, notes=(note, *mail.notes))


def content_of(raw: bytes, *, to_show: bool = False) -> MailContent:
    """The whole text, the HTML and the files of a message; none if it cannot be read.

    ``to_show``: leave out the files that can hold no text, picture or message.
    """
    budget = mime.Budget()
    raw = _LARGE_FILE.sub(rb"\1\n", raw) if to_show else raw
    try:
        return bodies.content_of(mime.read(raw, budget), budget, to_show=to_show)
    except Exception:  # noqa: BLE001 - as in `parse`
        return MailContent()


def with_text(
    mail: Mail,
    text: str,
    quoted: str,
    files: Sequence[IncomingFile],
    whole: str = "",
    max_length: int = MAX_TEXT_LENGTH,
) -> Mail:
    """The message with these texts and files. If a text is too long, a further file has the ``whole`` text."""
    if len(text) > max_length or len(quoted) > _MAX_QUOTED_LENGTH:
        files = [IncomingFile(_WHOLE_TEXT, "text/plain", (whole or text).encode()[:MAX_FILES_SIZE]), *files]
    text, quoted = _shortened(text, max_length), _shortened(quoted, _MAX_QUOTED_LENGTH)
    return replace(mail, text=text, quoted=quoted, files=tuple(files))


def headers_of(raw: bytes) -> Mail:
    """The message with only what its headers say. If a list has replaced From, the sender is the author."""
    headers = mime.read_headers(raw)
    label = headers.parameter("charset")
    name, sender = mime.first_person_in(headers.header("from") or headers.header("sender"), label)
    reply_to_name, reply_to = mime.first_person_in(headers.header("reply-to"), label)
    reply_to_all = mime.people_in(headers, "reply-to", label)
    if (via := mailing_lists.list_of(headers, Person(name, sender), label)) and (via.author or via.address != sender):
        name, sender = via.author or (name, sender)
        reply_to_all = tuple(each for each in reply_to_all if each.address != via.address)
        reply_to_name, reply_to = reply_to_all[0] if reply_to_all else ("", "")
    accepts_receipt = automatic_mail.accepts_receipt(headers, sender)
    mailer = ""
    if reply_to and automatic_mail.is_no_reply(sender):  # the contact form of a web site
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
        reply_to_all=reply_to_all,
        to=mime.people_in(headers, "to", label),
        cc=mime.people_in(headers, "cc", label),
        recipients=tuple(dict.fromkeys(mime.ADDRESS.findall(charsets.clean(recipients))))[:100],
        subject=charsets.header_text(headers.header("subject"), label),
        accepts_receipt=accepts_receipt,
        via=via,
    )


def _fingerprint(headers: MimePart, body: bytes) -> bytes:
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


def _author(text: str, files: list[IncomingFile]) -> Person | None:
    """The sender of a forwarded message, which is the text or an attachment."""
    attached = (mime.read_headers(each.data) for each in files if each.media_type == "message/rfc822")
    line, header = quotes.forwarded_author(text), next((each.header("from") for each in attached), "")
    person = mime.person_in_text(line) if line else mime.first_person_in(header, "")
    return person if person.address else None


def _with_content(mail: Mail) -> Mail:
    budget = mime.Budget()
    message = mime.read(mail.raw, budget)
    content = bodies.content_of(message, budget)
    body = content.text
    bounce = automatic_mail.bounce_of(
        message, mail.subject, body, is_automatic_reply=automatic_mail.is_automatic_subject(mail.subject)
    )
    if automatic_mail.is_forward_by_rule(message, mail.sender, mail.subject):
        mail = replace(mail, author=_author(body, content.files), accepts_receipt=False)
    finding = automatic_mail.finding_of(
        message, mail.sender, mail.subject, bounce, mail.author.address if mail.author else ""
    )
    whole = body if len(mail.subject) <= MAX_LINE_LENGTH else f"{mail.subject}\n\n{body}".rstrip()
    text, quoted = quotes.split(whole, mail.subject, has_references=bool(mail.references), to=mail.to + mail.cc)
    is_too_large = sum(len(each.data) for each in content.files) > MAX_FILES_SIZE
    mail = replace(
        with_text(mail, text, quoted, content.files, whole),
        subject=_one_line(mail.subject),
        has_html=content.has_html,
        addresses=_addresses(mail, content),
        notes=tuple(dict.fromkeys(content.notes))[:10],
        finding=finding,
        bounce=bounce,
    )
    return _too_large(mail, len(mail.raw)) if is_too_large else mail


def _addresses(mail: Mail, content: MailContent) -> tuple[str, ...]:
    """The addresses in the headers and the texts of a message, and in the headers of the messages attached to it."""
    sources = [mail.raw, *(each.data for each in content.files if each.media_type.startswith("message/"))]
    headers = (mime.split(each)[0].decode("latin-1") for each in sources)
    named = [each.address for each in (*mail.to, *mail.cc, *mail.reply_to_all)]  # these need not be ASCII
    found = mime.addresses_in(" ".join((*headers, content.text, *content.html)))
    return tuple(dict.fromkeys(named + found))[:_MAX_ADDRESSES]


def _shortened(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: limit - len(_SHORTENED)] + _SHORTENED


def _one_line(text: str) -> str:
    return text if len(text) <= MAX_LINE_LENGTH else text[: MAX_LINE_LENGTH - 1] + "…"


def _unreadable(mail: Mail, reason: str) -> Mail:
    """The message with its source as its only file."""
    files = (IncomingFile("message.eml", "message/rfc822", mail.raw),) if 0 < len(mail.raw) <= MAX_FILES_SIZE else ()
    finding = SetAsideReason(Category.UNREADABLE, reason)
    mail = replace(mail, addresses=_addresses(mail, MailContent(texts=[mail.raw[:HEAD_SIZE].decode("latin-1")])))
    return replace(mail, subject=_one_line(mail.subject), files=files, notes=(reason,), finding=finding)


def _too_large(mail: Mail, size: int) -> Mail:
    reason = (
        f"The message has {size / 2**20:.0f} MiB, and its files exceed the limit of {MAX_FILES_SIZE // 2**20} MiB. "
        "The files were not kept. Open the message in the mailbox, or ask the sender for a link."
    )
    return replace(
        mail, raw=mail.raw[:HEAD_SIZE], files=(), has_html=False, finding=SetAsideReason(Category.TOO_LARGE, reason)
    )
