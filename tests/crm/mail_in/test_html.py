"""HTML mail: struck words in its text, and the document for its frame."""

from __future__ import annotations

import base64
import re

import pytest

from tests.support.crm.mail_samples import message, picture
from threefold_crm.mail_in import html_text, html_view, parser, tnef

MARKED = "Send [struck out: 10] 4"


def body_of(html: str, **more) -> str:
    return html_view.document_of(message("", html=html, **more)).partition('<body dir="auto">')[2].strip()


@pytest.mark.parametrize(
    ("html", "text"),
    [
        ("Send <s>10</s> 4", MARKED),
        ("Send<STRIKE> <del><b>1</b>0</del> </STRIKE>4", MARKED),
        ("Send <span style='color:red;TEXT-DECORATION: underline line-through'>10</span> 4", MARKED),
        ('Send <font style="text-decoration-line:line-through">10</font> 4', MARKED),
        ("<style><!-- p.a, i.Del {text-decoration:line-through} --></style>Send <i class=Del>10</i> 4", MARKED),
        ("<style>p .x {text-decoration:line-through}</style><p>Send <i class=x>10</i></p><i class=x>4",
         "Send [struck out: 10]\n\n4"),
        ("<style>@media print {b {text-decoration:line-through}}</style><b>4</b>", "4"),
        ("<s style='text-decoration:none'>4</s><s> </s>", "4"),
        ("<s>a<br>b</s> c", "[struck out: a]\n[struck out: b] c"),
        ("<s>a</s> <s>b</s>", "[struck out: a b]"),
        ("<div><s>a</div><div>b</s></div>c", "[struck out: a]\n[struck out: b]\nc"),
        ("<table><tr style='text-decoration:line-through'><td>a<td>b<tr><td><s>c<td>d</table>",
         "[struck out: a] | [struck out: b]\n[struck out: c] | d"),
    ],
)  # fmt: skip
def test_the_text_marks_what_was_struck_out(html: str, text: str) -> None:
    assert html_text.to_text(html) == text


def test_a_plain_alternative_counts_unless_it_has_lost_a_strike() -> None:
    assert parser.parse(message("Send 10 4", html="Send <s>10</s> 4")).text == MARKED
    assert parser.parse(message("Send *4*", html="Send <b>4</b>")).text == "Send *4*"


def test_rtf_marks_what_was_struck_out() -> None:
    assert tnef.rtf_to_text(rb"{\rtf1 Send {\strike 10} 4}") == MARKED
    assert tnef.rtf_to_text(rb"{\rtf1 Send \strike 10\strike0  4}") == MARKED


@pytest.mark.parametrize(
    "html",
    [
        "<script>evil()</script><b onclick=evil()>x</b>",
        "<a href='javascript:evil()'>x</a><a href='data:text/html,evil'>x</a><a href=/evil>x</a>",
        "<img src=https://evil.example/a srcset='https://evil.example/b 2x'>x",
        "<p style='background:url(//evil.example);color:\\65vil;position:evil;font:x(evil)'>x",
        "<style>@import '//evil.example'; p{background:url(//evil.example)} p{color:</style evil>}</style>x",
        "<form action=//evil.example><base href=//evil.example><iframe src=//evil.example></iframe>x",
        "<svg><a xlink:href='javascript:evil()'>x</a></svg><img src='data:image/svg+xml;base64,evil'>",
    ],
)
def test_the_document_has_nothing_that_runs_or_loads(html: str) -> None:
    assert "evil" not in html_view.document_of(message("", html=html))


def test_the_document_keeps_colours_tables_and_links() -> None:
    body = body_of("<table><tr><td colspan=2 style='color:rgb(255,0,0)'><a href=https://example.com/?a&amp;b>x</a>")
    assert '<td colspan="2" style="color:rgb(255,0,0)"><a href="https://example.com/?a&amp;b"' in body
    assert 'target="_blank"' in body
    assert 'rel="noopener noreferrer"' in body


def test_pictures_are_embedded_or_counted() -> None:
    inline = base64.b64encode(picture()).decode()
    html = f'<img src="cid:a.png"><img src="data:image/png;base64,{inline}"><img src=cid:b><img src=//example.com/c>'
    document = html_view.document_of(message("", html=html, files=[("a.png", "image/png", picture())]))
    assert document.count('<img src="data:image/webp;base64,') == document.count("<img") == 2
    assert 'data-remote="1" data-missing="1"' in document


def test_only_the_quotation_is_folded() -> None:
    html = "<div>Yes.</div><div>On 24 Nov 2026, Support wrote:<blockquote>Solved?</blockquote></div><p>--<br>Carla</p>"
    parts = re.split("</?details>", body_of(html, subject="Re: Printer"))
    assert [re.findall("Yes|wrote|Solved|Carla", each) for each in parts] == [["Yes"], ["wrote", "Solved"], ["Carla"]]


@pytest.mark.parametrize(
    "html", ["<div>" * 500, "<b></b> " * 21_000, f"<b title={'x' * 50_000}>" + "<p>" * 500], ids=len
)
def test_html_beyond_a_limit_has_only_its_text(html: str) -> None:
    raw = f"Content-Type: text/html\n\n{html}Text".encode()
    assert (html_view.document_of(raw), parser.parse(raw).text) == (None, "Text")


def test_html_with_too_many_tags_is_kept_as_a_file() -> None:
    mail = parser.parse(b"Content-Type: text/html\n\nStart" + b"<!>" * 70_000 + b"End")
    assert (mail.text, mail.has_html, [each.name for each in mail.files]) == ("Start", False, ["message.html"])
