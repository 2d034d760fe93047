"""Forwards and HTML in which words could reach the wrong reader, or no reader."""

from __future__ import annotations

import pytest

from tests.crm.mail_in.test_forwards import ADA, VERA
from tests.crm.mail_in.test_html import body_of
from tests.support.crm.mail_samples import message
from threefold_crm.mail_in import forwards, html_view, mime, parser

OTTO = "Otto <otto@example.net>"


def block(author: str = VERA, text: str = "It leaks.", line: str = "---- Forwarded message ----") -> str:
    return f"{line}\nFrom: {author}\nDate: 28 Dec 2026\nTo: Ada\n\n{text}\n\n"


def originals(text: str, **more) -> list[parser.Mail]:
    return forwards.originals(parser.parse(message(text, sender=ADA, subject="Fwd: A fraud", **more)))


@pytest.mark.parametrize("line", ["---- Forwarded message ----", "----------", "_" * 32])
def test_a_later_message_and_the_employees_subject_go_into_the_note(line: str) -> None:
    first = originals(block() + block(OTTO, "Secret.", line))[0]
    assert (first.subject, first.text) == ("Your message", "It leaks.")
    assert "Secret." in first.remark.text
    assert "A fraud" in first.remark.text


def test_a_forwarded_conversation_has_its_subject() -> None:
    assert originals(block(line="Forwarded Conversation\nSubject: Toner\n-----------\n"))[0].subject == "Toner"


@pytest.mark.parametrize(
    ("author", "sender"),
    [
        (f"users <users-bounces@example.net> on behalf of {VERA}", "vera@example.com"),
        ("users@example.net <users@example.net> On Behalf Of Vera Dahl", ""),
        ("'Vera Dahl' via Users <users@example.net>", ""),
    ],
)
def test_a_list_is_not_the_author(author: str, sender: str) -> None:
    assert originals(block(author))[0].sender == sender


def test_the_attachment_of_an_inline_forward_is_not_its_original() -> None:
    assert originals(f"See inline.\n\n{block()}", files=[("a.eml", "message/rfc822", message())]) == []


def test_the_authors_signature_stays_above_a_quotation_of_the_forwarder() -> None:
    text = f"Hello\n\n-- \nVera\nPS: cancel\n\nOn Monday, {ADA} wrote:\n> Offer"
    assert "PS: cancel" in originals(block(text=text))[0].text


@pytest.mark.parametrize("header_end", ["<div>&nbsp;</div></div>", "</div>"])
def test_the_text_below_outlooks_header_lines_stays(header_end: str) -> None:
    html = (
        '<hr><div id="divRplyFwdMsg"><b>From:</b> vera@example.com<br><b>Sent:</b> 28 December 2026<br>'
        f"<b>Subject:</b> Toner{header_end}<div>Order number: 4711</div>"
    )
    [original] = originals("", html=html)
    assert original.text == "Order number: 4711"
    assert "4711" in html_view.document_of(original.raw, forwarded_from=original.sender)


@pytest.mark.parametrize(
    ("html", "style"),
    [
        ("<body bgcolor=000000 text=white>x", "background-color:#000000;color:white"),
        ("<p style='background:url(cid:a) no-repeat #036;color:#fff'>x", "background-color:#036;color:#fff"),
        ("<p style='background:url(cid:a);color:#fff'>x", "background-color:#999;color:#fff"),
        ("<p style='color:red;display: none;max-height:0;font-size:0px;line-height:0'>x", '"color:red'),
        ("<p style='font-size:0.9em;line-height:1.2;width:100%'>x", "font-size:0.9em;line-height:1.2;width:100%"),
    ],
)
def test_the_frame_hides_no_text(html: str, style: str) -> None:
    assert f'{style}"' in body_of(html)


def test_the_plain_text_is_shown_if_the_frame_lacks_its_words() -> None:
    assert not parser.parse(message("Cancel", html="<img src=https://example.com/a>")).has_html
    for raw, is_incomplete in (
        (message("Hello, cancel", html="Hello"), True),
        (message("", html="Hello <svg><text>cancel</text></svg>"), True),
        (message("", html="Hello", subject="word " * 45), True),
        (message("1. *Hello* <https://example.com> [image: a.png]", html="<b>Hello</b>"), False),
    ):
        assert ("data-incomplete" in html_view.document_of(raw)) is is_incomplete


def test_a_frame_parses_its_message_once_and_decodes_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    html = block().replace("<", "&lt;").replace("\n", "<br>")
    raw = message("", html=html, sender=ADA, files=[("a.pdf", "application/pdf", b"PDF" * 50_000)])
    calls, read, decode = [], mime.read, mime.decode_transfer
    monkeypatch.setattr(mime, "read", lambda *given: calls.append(len(given[0]) < 5000) or read(*given))
    monkeypatch.setattr(mime, "decode_transfer", lambda *given: calls.append("decode") or decode(*given))
    assert "It leaks." in html_view.document_of(raw, forwarded_from="vera@example.com")
    assert calls == [True, "decode"]


def test_an_unreadable_message_has_its_addresses() -> None:
    mail = parser.parse(message(Cc=OTTO, files=[("a", "text/csv", b"1")] * (mime.MAX_PARTS + 1)))
    assert (mail.finding.category, "otto@example.net" in mail.addresses) == ("unreadable", True)
