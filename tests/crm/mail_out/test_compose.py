"""The bytes of an outgoing message: users' text stays text, and replies find their case."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from email import message_from_bytes, policy
from email.header import decode_header, make_header
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.errors import BadInput
from threefold_crm.mail_out import attempts as refusals
from threefold_crm.mail_out import identifiers
from threefold_crm.mail_out.compose import Identity, OutgoingFile, compose, envelope_address

IDENTITY = Identity("support@example.org", "Nordwind", "https://crm.example.org/")
MAIL = {
    "id": UUID(int=7),
    "resends": 0,
    "message_id": None,
    "purpose": "answer",
    "to_address": "carla@example.com",
    "to_name": "Carla",
    "author": "Emil",
    "subject": "The printer",
    "body": "Please restart it.",
    "link": "/cases/queries/1",
    "thread": [],
    "token": "0123456789",
    "created_at": datetime(2026, 12, 1, tzinfo=UTC),
}
HEADERS = ["From", "To", "Subject", "Date", "Message-ID", "X-Threefold-ID", "MIME-Version", "Content-Type"]
HOSTILE = ["a\r\nBcc: x@example.net", "=?utf-8?q?a=0D=0ABcc:_x?=", 'x" <x@example.net>, "y', "a\u2028Bcc: x", "ü" * 200]


def parsed(files=(), identity=IDENTITY, **changes):
    return message_from_bytes(compose(MAIL | changes, files, identity).content, policy=policy.default)


def test_an_answer_has_text_html_the_link_and_the_token() -> None:
    message = parsed(body="<script>alert(1)</script>\n& more", thread=["<a@x>", "<b@x>"])
    assert message["Subject"] == "Re: The printer [#0123456789]"
    assert message["From"].addresses[0].display_name == "Emil (Nordwind)"
    assert (message["In-Reply-To"], message["References"]) == ("<b@x>", "<a@x> <b@x>")
    assert message["Auto-Submitted"] is None
    text, html = (message.get_body((kind,)).get_content() for kind in ("plain", "html"))
    assert text.startswith("<script>alert(1)</script>\r\n& more")
    assert "&lt;script&gt;alert(1)&lt;/script&gt;<br>&amp; more" in html
    assert "https://crm.example.org/cases/queries/1" in text
    assert 'href="https://crm.example.org/cases/queries/1"' in html
    assert identifiers.parse_own(message["Message-ID"]) == (UUID(int=7), 0)
    assert identifiers.tokens_in([f"AW: {message['Subject'].lower()}"]) == ["0123456789"]


@pytest.mark.parametrize(("purpose", "mark"), [("receipt", "auto-replied"), ("notification", "auto-generated")])
def test_automatic_messages_are_marked(purpose, mark) -> None:
    assert parsed(purpose=purpose)["Auto-Submitted"] == mark


def test_the_reply_address_can_carry_the_token() -> None:
    reply_to = parsed(identity=replace(IDENTITY, subaddress=True))["Reply-To"].addresses[0].addr_spec
    assert identifiers.tokens_in([reply_to]) == ["0123456789"]


@given(st.one_of(st.sampled_from(HOSTILE), st.text(st.characters(codec="utf-8"), max_size=200)))
def test_any_text_stays_inside_its_header(text) -> None:
    content = compose(MAIL | dict.fromkeys(("subject", "to_name", "author", "body"), text), [], IDENTITY).content
    message = message_from_bytes(content, policy=policy.default)
    assert sorted(message.keys()) == sorted(HEADERS)
    assert [each.addr_spec for each in message["To"].addresses] == ["carla@example.com"]
    assert content.isascii()
    assert all(len(line) <= 998 and b"\n" not in line and b"\r" not in line for line in content.split(b"\r\n"))
    assert content.endswith(b"\r\n")


def test_a_subject_that_looks_encoded_arrives_unchanged() -> None:
    raw = message_from_bytes(compose(MAIL | {"subject": HOSTILE[1], "token": None}, [], IDENTITY).content)["Subject"]
    assert str(make_header(decode_header(raw))) == HOSTILE[1]


def test_files_arrive_with_their_names_and_bytes() -> None:
    files = [
        OutgoingFile("Größe; a=b.png", "image/png", bytes(range(256))),
        OutgoingFile("old.eml", "message/rfc822", b"A: b\n\nc"),
    ]
    attached = [(each.get_filename(), each.get_content()) for each in parsed(files).iter_attachments()]
    assert attached == [(each.name, each.content) for each in files]


def test_addresses() -> None:
    assert envelope_address("a@straße.example") == "a@xn--strae-oqa.example"
    for wrong in ("a@b.example\r\nRCPT TO:<x@y>", "a b@c.example", "a@b.example>", "", "a@ü..example"):
        with pytest.raises(BadInput):
            envelope_address(wrong)


def test_pauses_grow_to_an_hour() -> None:
    assert [refusals.retry_delay(attempts, 1).total_seconds() for attempts in (1, 2, 3, 500)] == [30, 60, 120, 3600]
