"""Builds the bytes of a message, with a text part and an HTML part. Pure.

Subjects, names and texts come from users and from customers' messages. They stay text: a header value has no line
break and is never parsed, and the HTML part escapes everything.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from email import policy
from email.header import Header
from email.message import EmailMessage
from email.utils import format_datetime
from html import escape
from itertools import chain, starmap
from typing import Any, Final
from urllib.parse import quote

import idna

from threefold.kernel.errors import BadInput
from threefold_crm.mail_out import attempts, identifiers
from threefold_crm.model.customer_words import CustomerWords

_POLICY: Final = policy.SMTP.clone(cte_type="7bit", refold_source="none")
_ADDRESS: Final = re.compile(r"[\w!#$%&'*+/=?^`{|}~.-]{1,64}@[\w.-]{1,253}")
_PLAIN_ADDRESS: Final = re.compile(r"[\w'+=&-]+(\.[\w'+=&-]+)*@[\w-]+(\.[\w-]+)+", re.ASCII)
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9 .,'()&-]{0,60}")
_NOT_IN_HEADER: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]+")
_REPLY_PREFIX: Final = re.compile(r"(?:re|aw): ", re.IGNORECASE)
_CUSTOMER_FOOTER: Final = (
    "You can reply to this e-mail. If you have access to our customer portal, ",
    "view the issue",
)
OPT_OUT_FOOTER: Final = (
    'You can reply to this e-mail. To get no more notices like this one, reply "unsubscribe" or ',
    "opt out here",
)
_COPY_FOOTER: Final = "This is a copy of our answer to a customer. If you reply, the customer can read your reply."
_FOOTERS: Final = {"notification": ("", "Open it in the CRM"), attempts.OUTREACH: OPT_OUT_FOOTER}
_HTML: Final = """<!doctype html>
<html><body style="font-family: sans-serif; line-height: 1.5">
<div style="white-space: pre-wrap">{text}</div>{link}
</body></html>
"""


@dataclass(frozen=True, slots=True)
class Identity:
    """The sender of all messages. ``subaddress``: replies go to NAME+TOKEN@DOMAIN."""

    address: str
    name: str
    public_url: str
    subaddress: bool = False
    report_path: str = ""  # of an emergency desk's public page, which each e-mail to a customer names
    reads_mailbox: bool = True  # False: a reply goes to the company's mailbox, which can be at the lost site


@dataclass(frozen=True, slots=True)
class OutgoingFile:
    name: str
    media_type: str
    content: bytes


@dataclass(frozen=True, slots=True)
class Composed:
    recipient: str
    message_id: str
    content: bytes


def compose(mail: Mapping[str, Any], files: Sequence[OutgoingFile], identity: Identity) -> Composed:
    """Build the bytes of a queued message, and return them with its recipient and its Message-ID.

    ``mail`` is a row of crm.outgoing_mail, as `transitions.lease` returns it. Raises BadInput if its address cannot be
    used.
    """
    recipient = envelope_address(mail["to_address"])
    if mail["purpose"] == "copy" and re.sub(r"\+[^@]*@", "@", recipient) == identity.address.lower():
        raise BadInput("this is the CRM's own address")
    domain = identity.address.rpartition("@")[2]
    message_id = mail["message_id"] or identifiers.own_message_id(mail["id"], mail["resends"], domain)
    message = EmailMessage(_POLICY)
    for name, value in _headers(mail, identity, recipient, message_id).items():
        message.set_raw(name, value)
    text, html = _bodies(mail, identity)
    message.set_content(text, cte="quoted-printable")
    message.add_alternative(html, subtype="html", cte="quoted-printable")
    for file in files:
        message.add_attachment(file.content, *_attachment_type(file.media_type), filename=file.name)
    content = message.as_bytes(policy=_POLICY.clone(utf8=not recipient.isascii()))
    return Composed(recipient, message_id, content)


def envelope_address(address: str) -> str:
    """The address with its domain in ASCII. Raises BadInput."""
    local, _, domain = address.rpartition("@")
    try:
        if _ADDRESS.fullmatch(address):
            return f"{local}@{_ascii_domain(domain)}"
    except UnicodeError:
        pass
    raise BadInput("the address is not valid")


def spellings(address: str) -> list[str]:
    """The address in lower case, with both forms of its domain: mail programs write müller.de as xn--mller-kva.de."""
    local, _, domain = address.lower().rpartition("@")
    with suppress(UnicodeError):
        other = idna.decode(domain) if domain.isascii() else _ascii_domain(domain)
        if other != domain:
            return [address.lower(), f"{local}@{other}"]
    return [address.lower()]


def _ascii_domain(domain: str) -> str:
    """IDNA 2008, which keeps "ß". Python's codec implements IDNA 2003 and would name another domain."""
    return domain if domain.isascii() else idna.encode(domain, uts46=True).decode()


def _headers(mail: Mapping[str, Any], identity: Identity, recipient: str, message_id: str) -> dict[str, str]:
    token = mail["token"] if mail["purpose"] != "notification" else None
    headers = {
        "From": _mailbox(_sender_name(mail["author"], identity.name), identity.address),
        **_address_headers(mail, recipient),
        "Subject": _text_header("Subject", _subject(mail, token)),
        "Date": format_datetime(mail["created_at"]),
        "Message-ID": message_id,
        attempts.ID_HEADER: message_id,
    }
    if token and identity.subaddress and identity.reads_mailbox:
        headers["Reply-To"] = _mailbox(identity.name, identity.address.replace("@", f"+{token}@"))
    if mail["thread"]:
        headers |= {"In-Reply-To": mail["thread"][-1], "References": "\n ".join(mail["thread"])}
    if mail["purpose"] not in {"answer", "copy"}:  # RFC 3834, and its equivalent for Exchange
        automatic = "auto-replied" if mail["purpose"] == "receipt" else "auto-generated"
        headers |= {"Auto-Submitted": automatic, "X-Auto-Response-Suppress": "All"}
    return headers | _opt_out_headers(mail["link"], identity) if mail["purpose"] == attempts.OUTREACH else headers


def _address_headers(mail: Mapping[str, Any], recipient: str) -> dict[str, str]:
    """An answer and its copies have the same To and Cc, so that each recipient can reply to all.

    Another recipient's address is left out if it is invalid or needs SMTPUTF8: it must not fail this message.
    """
    to, cc = _mailbox(mail["to_name"], recipient), []
    for purpose, name, address in mail.get("addressees") or ():
        with suppress(BadInput):
            written = envelope_address(address)
            if written != recipient and not _PLAIN_ADDRESS.fullmatch(written):
                continue
            if purpose == "copy":
                cc.append(written)
            else:
                to = _mailbox(name, written)
    copies = ",\n ".join(each for each in cc if each != to)
    return {"To": to, "Cc": copies} if copies else {"To": to}


def _opt_out_headers(link: str, identity: Identity) -> dict[str, str]:
    """RFC 2369. RFC 8058, the opt-out with one click, requires HTTPS."""
    url = identity.public_url.rstrip("/") + link
    mailto = f"mailto:{quote(identity.address, safe='@')}?subject=unsubscribe%20{link.rpartition('/')[2]}"
    one_click = {"List-Unsubscribe-Post": "List-Unsubscribe=One-Click"} if url.startswith("https:") else {}
    return {"List-Unsubscribe": f"<{url}>,\n <{mailto}>" if identity.reads_mailbox else f"<{url}>", **one_click}


def _sender_name(author: str, company: str) -> str:
    return f"{author} ({company})" if author and company else author or company


def _subject(mail: Mapping[str, Any], token: str | None) -> str:
    subject: str = mail["subject"]
    if token is None:
        return subject
    prefix = "" if _REPLY_PREFIX.match(subject) else "Re: "
    return prefix + subject if token in subject else f"{prefix}{subject} [#{token}]"


def _one_line(text: str) -> str:
    return _NOT_IN_HEADER.sub(" ", text).strip()


def _text_header(name: str, text: str) -> str:
    """Text that looks like an encoded word (RFC 2047) is encoded too, so that a reader shows it as it is."""
    line = _one_line(text)
    charset = "us-ascii" if line.isascii() and "=?" not in line else "utf-8"
    return Header(line, charset, header_name=name).encode()


def _mailbox(name: str, address: str) -> str:
    line = _one_line(name)
    if not line:
        return address
    if _PLAIN_NAME.fullmatch(line):
        return f'"{line}" <{address}>'
    return f"{Header(line, 'utf-8', header_name='Reply-To').encode()}\n <{address}>"


def _bodies(mail: Mapping[str, Any], identity: Identity) -> tuple[str, str]:
    text: str = mail["body"].strip()
    if identity.report_path and mail["purpose"] != "notification":
        footer = _desk_footer(mail, identity)
        plain = "\n".join(filter(None, chain.from_iterable(footer)))
        return f"{text}\n\n-- \n{plain}\n", _HTML.format(text=_as_html(text), link="".join(starmap(_small, footer)))
    if mail["purpose"] == "copy":
        text += f"\n\n-- \n{_COPY_FOOTER}"
    html = _as_html(text)
    lead, label = _FOOTERS.get(mail["purpose"], _CUSTOMER_FOOTER)
    if not mail["link"]:
        return text + "\n", _HTML.format(text=html, link="")
    url = identity.public_url.rstrip("/") + mail["link"]
    link = f'\n<p style="font-size: small">{lead}<a href="{escape(url)}">{label}</a></p>'
    return f"{text}\n\n-- \n{lead}{label}:\n{url}\n", _HTML.format(text=html, link=link)


def _desk_footer(mail: Mapping[str, Any], identity: Identity) -> list[tuple[str, str]]:
    """Return the lines below an emergency desk's e-mail to a customer, each with its link or an empty one.

    They never link to the issue, because the customers of a desk have no login.
    """
    words = CustomerWords(mail["customer_words"] or {})
    base = identity.public_url.rstrip("/")
    lines = [
        (words.reply_line(reads_mailbox=identity.reads_mailbox), ""),
        (words.text("footer_status"), base + identity.report_path),
    ]
    if mail["purpose"] == "copy":
        lines.insert(0, (words.text("footer_copy"), ""))
    if mail["purpose"] == attempts.OUTREACH:
        lines.append((words.text("footer_opt_out"), base + mail["link"]))
    return lines


def _as_html(text: str) -> str:
    return escape(text).replace("\r\n", "\n").replace("\n", "<br>")


def _small(text: str, url: str) -> str:
    link = f' <a href="{escape(url)}">{escape(url)}</a>' if url else ""
    return f'\n<p style="font-size: small">{_as_html(text)}{link}</p>'


def _attachment_type(media_type: str) -> tuple[str, str]:
    """The types message and multipart may not be encoded with base64 (RFC 2046)."""
    main, _, sub = media_type.partition("/")
    return ("application", "octet-stream") if main in {"message", "multipart"} else (main, sub)
