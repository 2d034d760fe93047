"""E-mail messages for tests, and the functions that file them."""

from __future__ import annotations

import io
from collections.abc import Collection, Sequence
from datetime import datetime
from email import message_from_bytes
from email.message import EmailMessage
from email.policy import SMTP
from uuid import uuid4

from PIL import Image

from threefold_crm.mail_in import filing, parser
from threefold_crm.mail_in.filing import Filed
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.sql.crm_database import Database

OWN = "support@example.org"


def address() -> str:
    return f"{uuid4().hex[:12]}@example.com"


def message(
    text: str = "It does not work.",
    *,
    sender: str = "",
    subject: str = "Printer",
    files: Sequence[tuple[str, str, bytes]] = (),
    html: str = "",
    **headers: str | None,
) -> bytes:
    """``headers``: with underscores for dashes; None removes one. ``files``: name, media type and content.

    ``html``: an alternative to the text, or without a text the only one. It can refer to a file as cid:NAME.
    """
    made = EmailMessage(SMTP)
    if html and not text:
        made.set_content(html, "html")
    else:
        made.set_content(text)
    if html and text:
        made.add_alternative(html, "html")
    for name, media_type, data in files:
        if media_type == "message/rfc822":
            made.add_attachment(message_from_bytes(data, policy=SMTP), filename=name)
        else:
            made.add_attachment(data, *media_type.split("/"), filename=name, cid=f"<{name}>" if html else None)
    given = {
        "From": sender or f"Carla Customer <{address()}>",
        "To": OWN,
        "Subject": subject,
        "Date": "Tue, 24 Nov 2026 10:00:00 +0100",
        "Message_ID": f"<{uuid4().hex}@example.com>",
        **headers,
    }
    for name, value in given.items():
        if value is not None:
            made[name.replace("_", "-")] = value
    return made.as_bytes()


def picture(width: int = 4, height: int = 4) -> bytes:
    Image.new("RGB", (width, height), "teal").save(data := io.BytesIO(), "PNG")
    return data.getvalue()


def delivery_report(message_id: str, recipient: str, action: str = "failed") -> bytes:
    """A report in the format of Postfix."""
    return f"""Return-Path: <>
From: MAILER-DAEMON@mail.example.org (Mail Delivery System)
To: {OWN}
Subject: Undelivered Mail Returned to Sender
Auto-Submitted: auto-replied
Message-Id: <{uuid4().hex}@mail.example.org>
Content-Type: multipart/report; report-type=delivery-status;
\tboundary="B.1/mail"

--B.1/mail
Content-Type: text/plain; charset=us-ascii

This is the mail system at host mail.example.org.

--B.1/mail
Content-Type: message/delivery-status

Reporting-MTA: dns; mail.example.org

Final-Recipient: rfc822; {recipient}
Action: {action}
Status: 5.1.1
Diagnostic-Code: smtp; 550 5.1.1 Recipient address rejected:
    User unknown

--B.1/mail
Content-Type: text/rfc822-headers

From: {OWN}
Message-ID: {message_id}

--B.1/mail--
""".encode()


async def deliver(
    database: Database, raw: bytes, *, arrived_at: datetime | None = None, erased: Collection[bytes] = ()
) -> Filed:
    async with database.write(SYSTEM, filing.REASON) as tx:
        return await filing.file(tx, parser.parse(raw), arrived_at or tx.now, [OWN], erased)
