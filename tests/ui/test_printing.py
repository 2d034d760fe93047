"""Documents as PDF and HTML: nothing is lost, nothing leaves the page, and text stays text."""

from __future__ import annotations

import re
from io import BytesIO

import pytest
from pypdf import PdfReader

from threefold.ui.printing import typesetter as typesetting
from threefold.ui.printing.document import (
    Block,
    Document,
    DocumentSection,
    DocumentTable,
    FactList,
    Paragraph,
    Subheading,
)
from threefold.ui.printing.html import to_html
from threefold.ui.printing.pdf import BOTTOM, MARGIN, PAGE_HEIGHT, WIDTH, lay_out, to_pdf
from threefold.ui.printing.typesetter import Fonts, Typesetter, system_fonts

MARKUP = '<b>x</b> <img src="/etc/hostname"> &amp; (a\\b) <font'
needs_dejavu = pytest.mark.skipif(not system_fonts().glyph("ب", False), reason="needs fonts-dejavu-core")


def _document(*blocks: Block) -> Document:
    return Document("Title", "Subtitle", (DocumentSection("Section", blocks),), "The footer")


def _pages(document: Document, fonts: Fonts | None = None) -> list[str]:
    return [" ".join(page.extract_text().split()) for page in PdfReader(BytesIO(to_pdf(document, fonts))).pages]


def test_a_long_table_repeats_its_header_and_pages_are_numbered() -> None:
    pages = _pages(_document(DocumentTable(("Name", "Role"), tuple((f"person{n}", "clerk") for n in range(600)))))
    assert len(pages) > 10
    for number, page in enumerate(pages, 1):
        assert all(each in page for each in ("Name Role", "The footer", f"Page {number} of {len(pages)}"))
    assert re.findall(r"person(\d+)", " ".join(pages)) == [str(n) for n in range(600)]


@pytest.mark.parametrize("text", ["q" * 20_000, "qq " * 10_000, "qqqq\n" * 300], ids=["word", "words", "lines"])
def test_text_longer_than_a_page_is_complete_and_stays_inside_the_margins(text: str) -> None:
    table = DocumentTable(("A", "B", "C"), (("a", text, "c"), ("short",), ("a", "b", "c", "extra")))
    document = _document(
        Paragraph(text), FactList((("Label", text),)), table, DocumentTable((text, "B"), (("a", "b"),))
    )
    assert "".join(_pages(document)).count("q") == 4 * text.count("q")
    typesetter = Typesetter(system_fonts())
    for page in lay_out(document, typesetter):
        for left, top, line in page.lines:
            width = typesetter.width("".join(run for _, run in line.runs), line.style)
            assert MARGIN <= left <= left + width <= MARGIN + WIDTH + 0.01
            assert MARGIN <= top < PAGE_HEIGHT - 20


@pytest.mark.parametrize(
    "block", [Paragraph("text"), FactList((("Label", "high\n" * 12),)), DocumentTable(("A",), (("high\n" * 12,),))]
)
def test_headings_stay_with_what_follows_them(block: Block) -> None:
    typesetter = Typesetter(system_fonts())
    for lines in range(30, 60):
        appendix = DocumentSection("Heading", (Subheading("Heading"), Subheading("Heading"), block))
        document = Document("Title", "", (DocumentSection("First", (Paragraph("x\n" * lines),)), appendix), "")
        (page,) = (each for each in lay_out(document, typesetter) if each.bookmarks and "H" in each.bookmarks[-1][1])
        texts = ["".join(run for _, run in line.runs) for _, top, line in page.lines if top < BOTTOM]
        assert (texts.count("Heading"), texts[-1] != "Heading") == (3, True), lines
        assert [top for _, top, _ in page.lines if top < MARGIN] == []


def test_text_is_never_markup() -> None:
    blocks = (
        Paragraph(MARKUP),
        Subheading(MARKUP),
        FactList(((MARKUP, MARKUP),)),
        DocumentTable((MARKUP,), ((MARKUP,),)),
    )
    document = Document(
        MARKUP, MARKUP, (DocumentSection(MARKUP, (*blocks, DocumentTable((), (), MARKUP))),) * 5, MARKUP
    )
    assert MARKUP in _pages(document)[0]
    html = to_html(document)
    assert not re.search(r'<b>|<img|<font|src="', html)


def test_control_characters_and_empty_parts_are_printed() -> None:
    text = "a\x00b\ud800c\td\r\ne\u200df"
    document = Document(
        text,
        "",
        (DocumentSection("", (Paragraph(""), FactList(()), DocumentTable((), ((),)))), DocumentSection(text, ())),
        text,
    )
    assert to_pdf(document) == to_pdf(document)
    assert to_html(document).encode()


@needs_dejavu
def test_polish_cyrillic_and_greek_are_printed() -> None:
    text = "Zażółć gęślą jaźń, Журнал, Ψηφίδα"
    assert _pages(_document(Paragraph(text)))[0].startswith(f"Title Subtitle Section {text}")


@needs_dejavu
@pytest.mark.skipif(typesetting.visual_order("ب", right_to_left=True) is None, reason="needs libfribidi0")
def test_arabic_is_joined_and_written_from_the_right() -> None:
    typesetter = Typesetter(system_fonts())
    line = lay_out(_document(Paragraph("بيت 12")), typesetter)[0].lines[3][2]
    assert (line.runs[0][1], line.indent > WIDTH / 2, typesetter.warnings()) == ("12 \ufe96\ufef4\ufe91", True, [])


def test_characters_without_a_font_are_named_and_announced() -> None:
    page = _pages(_document(Paragraph("Größe 中文 Ж")), Fonts(folders=()))[0]
    assert "Größe [U+4E2D][U+6587] [U+0416]" in page
    assert "No installed font has 3 of the characters" in page


def test_arabic_without_fribidi_is_announced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(typesetting, "_fribidi", lambda: None)
    assert "joined or ordered wrongly" in _pages(_document(Paragraph("بيت")))[0]
