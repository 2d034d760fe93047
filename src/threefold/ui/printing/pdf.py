"""Renders a document as PDF. Text is drawn directly, so reportlab never reads it as markup.

The blocks are placed on A4 pages, in time proportional to the document's length. Lengths are in points, from the top.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from io import BytesIO

from reportlab.pdfgen.canvas import Canvas

from threefold.ui.printing.document import Block, Document, DocumentSection, DocumentTable, FactList, Paragraph
from threefold.ui.printing.typesetter import Fonts, Style, TypesetLine, Typesetter, system_fonts

PAGE_WIDTH, PAGE_HEIGHT, MARGIN = 595.28, 841.89, 50.0
WIDTH = PAGE_WIDTH - 2 * MARGIN
BOTTOM = PAGE_HEIGHT - 62
_TEXT, _MUTED, _ACCENT, _RULE, _FILL = "#1b2430", "#525e6e", "#17497d", "#c9d0d8", "#eef2f6"
_TITLE, _SUBTITLE = Style(19, _TEXT, bold=True), Style(10.5, _MUTED)
_HEADING, _SUBHEADING = Style(12.5, _ACCENT, bold=True), Style(10, _TEXT, bold=True)
_BODY, _LABEL, _WARNING = Style(9, _TEXT), Style(9, _MUTED), Style(8.5, "#8a3b00")
_CELL, _COLUMN, _FOOTER = Style(8, _TEXT), Style(8, _TEXT, bold=True), Style(7, _MUTED)
_PADDING = 3.5
_LABEL_WIDTH = 118.0  # leaves one line for a SHA-256 hash
_PAGE_NUMBER_WIDTH = 80.0
_MAX_UNBROKEN_ROW = 180.0  # a higher row may continue on the next page
_MAX_REPEATED_HEADER = 120.0
_MAX_UNBROKEN_WORD = 95.0
_MAX_MOVED_HEADINGS = 200.0

Cells = Sequence[Sequence[TypesetLine]]

_FONTS_IN_USE = threading.Lock()  # reportlab's fonts are global, and not thread-safe


@dataclass
class PdfPage:
    """The positioned contents of one PDF page.

    Each of ``boxes`` is left, top, width, height and colour. Each of ``lines`` is left, top and text. Each of
    ``bookmarks`` is top and title.
    """

    boxes: list[tuple[float, float, float, float, str]] = field(default_factory=list)
    lines: list[tuple[float, float, TypesetLine]] = field(default_factory=list)
    bookmarks: list[tuple[float, str]] = field(default_factory=list)

    def cut(self, start: float) -> PdfPage:
        """Move everything from ``start`` on to the top of a new page."""
        up = start - MARGIN
        rest = PdfPage(
            [(box[0], box[1] - up, *box[2:]) for box in self.boxes if box[1] >= start],
            [(left, top - up, line) for left, top, line in self.lines if top >= start],
            [(top - up, title) for top, title in self.bookmarks if top >= start],
        )
        self.boxes = [each for each in self.boxes if each[1] < start]
        self.lines = [each for each in self.lines if each[1] < start]
        self.bookmarks = [each for each in self.bookmarks if each[0] < start]
        return rest


def lay_out(document: Document, typesetter: Typesetter, warnings: Sequence[str] = ()) -> list[PdfPage]:
    """Distribute a document over PDF pages. ``warnings`` are printed below the title."""
    layout = _Layout(typesetter)
    layout.text(document.title, _TITLE)
    if document.subtitle:
        layout.text(document.subtitle, _SUBTITLE)
    for warning in warnings:
        layout.text(warning, _WARNING)
    for section in document.sections:
        layout.section(section)
    layout.footers(document.footer)
    return layout.pages


class _Layout:
    def __init__(self, typesetter: Typesetter) -> None:
        self._typesetter = typesetter
        self.pages = [PdfPage()]
        self._top = MARGIN
        self._header: Cells = ()  # of the table that is being placed
        self._headings_top: float | None = None  # of the headings that nothing follows yet

    def section(self, section: DocumentSection) -> None:
        self._top += 14
        self._begin_heading(_HEADING)
        self.pages[-1].bookmarks.append((self._top, section.title))
        self.text(section.title, _HEADING)
        self.pages[-1].boxes.append((MARGIN, self._top - 4, WIDTH, 1, _ACCENT))
        self._top += 2
        for block in section.blocks:
            self._block(block)
        self._headings_top = None

    def text(self, text: str, style: Style) -> None:
        for line in self._typesetter.lines(text, style, WIDTH):
            self._need(style.leading)
            self.pages[-1].lines.append((MARGIN, self._top, line))
            self._top += style.leading
            if style not in (_HEADING, _SUBHEADING):
                self._headings_top = None
        self._top += 5

    def footers(self, footer: str) -> None:
        lines = self._typesetter.lines(footer, _FOOTER, WIDTH - _PAGE_NUMBER_WIDTH)[:3]
        top = BOTTOM + 16
        for number, page in enumerate(self.pages, 1):
            page.boxes.append((MARGIN, top - 4, WIDTH, 0.4, _RULE))
            page.lines.extend((MARGIN, top + index * _FOOTER.leading, line) for index, line in enumerate(lines))
            text = f"Page {number} of {len(self.pages)}"
            left = MARGIN + WIDTH - self._typesetter.width(text, _FOOTER)
            page.lines.append((left, top, self._typesetter.lines(text, _FOOTER, WIDTH)[0]))

    def _block(self, block: Block) -> None:
        if isinstance(block, Paragraph):
            self.text(block.text, _BODY)
        elif isinstance(block, FactList):
            widths = (_LABEL_WIDTH, WIDTH - _LABEL_WIDTH)
            for pair in block.pairs:
                self._row(self._cells(pair, (_LABEL, _BODY), widths), widths)
            self._top += 8
        elif isinstance(block, DocumentTable):
            self._table(block)
        else:
            self._top += 5
            self._begin_heading(_SUBHEADING)
            self.text(block.title, _SUBHEADING)

    def _begin_heading(self, style: Style) -> None:
        self._need(style.leading)
        if self._headings_top is None:
            self._headings_top = self._top

    def _table(self, table: DocumentTable) -> None:
        columns, rows = table.rectangular()
        if not rows or not columns:
            self.text(table.empty, _LABEL)
            return
        widths = self._column_widths(columns, rows)
        header = self._cells(columns, [_COLUMN] * len(columns), widths)
        body = [self._cells(row, [_CELL] * len(columns), widths) for row in rows]
        self._need(_height(header) + min(_height(body[0]), 3 * _CELL.leading))
        self._row(header, widths, fill=True)
        self._header = header if _height(header) <= _MAX_REPEATED_HEADER else ()
        for index, cells in enumerate(body):
            self._row(cells, widths, keep_whole=index > 0)
        self._header = ()
        self._top += 8

    def _column_widths(self, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[float]:
        """Each column gets its longest word if possible. The rest is shared so that short cells stay on one line."""
        narrowest, widest = [], []
        for index, column in enumerate(columns):
            texts = [(column, _COLUMN), *((text, _CELL) for text in {row[index][:200] for row in rows})]
            word = max(self._widest(text.split(), style) for text, style in texts)
            line = max(self._widest(text.splitlines(), style) for text, style in texts)
            narrowest.append(min(word, _MAX_UNBROKEN_WORD) + 2 * _PADDING + 1)
            widest.append(line + 2 * _PADDING + 1)
        widths, spare = list(narrowest), max(0, WIDTH - sum(narrowest))
        order = sorted(range(len(columns)), key=lambda index: widest[index] - narrowest[index])
        for done, index in enumerate(order):
            share = min(widest[index] - narrowest[index], spare / (len(order) - done))
            widths[index] += share
            spare -= share
        return [width * WIDTH / sum(widths) for width in widths]

    def _widest(self, texts: Sequence[str], style: Style) -> float:
        return max((self._typesetter.width(text, style) for text in texts), default=0)

    def _cells(self, texts: Sequence[str], styles: Sequence[Style], widths: Sequence[float]) -> Cells:
        return [
            self._typesetter.lines(text, style, width - 2 * _PADDING)
            for text, style, width in zip(texts, styles, widths, strict=True)
        ]

    def _row(self, cells: Cells, widths: Sequence[float], *, fill: bool = False, keep_whole: bool = True) -> None:
        leading, count, done = cells[0][0].style.leading, max(map(len, cells)), 0
        whole = keep_whole and _height(cells) <= _MAX_UNBROKEN_ROW
        needed = _height(cells) if whole else leading + 2 * _PADDING
        while done < count:
            if self._need(needed) and self._header:
                self._place(self._header, widths, fill=True)
            fitting = max(1, int((BOTTOM - self._top - 2 * _PADDING + 0.01) // leading))
            self._place([cell[done : done + fitting] for cell in cells], widths, fill=fill)
            done += fitting

    def _place(self, cells: Cells, widths: Sequence[float], *, fill: bool) -> None:
        page, height, left = self.pages[-1], _height(cells), MARGIN + _PADDING
        if fill:
            page.boxes.append((MARGIN, self._top, WIDTH, height, _FILL))
        for cell, width in zip(cells, widths, strict=True):
            top = self._top + _PADDING
            page.lines.extend((left, top + index * line.style.leading, line) for index, line in enumerate(cell))
            left += width
        self._top += height
        self._headings_top = None
        page.boxes.append((MARGIN, self._top - 0.4, WIDTH, 0.4, _RULE))

    def _need(self, height: float) -> bool:
        """Begin a new page unless ``height`` is free on this one. Returns whether it did."""
        if self._top + height <= BOTTOM:
            return False
        start = self._headings_top
        if start is None or self._top - start > _MAX_MOVED_HEADINGS:
            self.pages.append(PdfPage())
            self._top, self._headings_top = MARGIN, None
        else:  # headings stay with what follows them
            self.pages.append(self.pages[-1].cut(start))
            self._top, self._headings_top = MARGIN + self._top - start, MARGIN
        return True


def _height(cells: Cells) -> float:
    return max(sum(line.style.leading for line in cell) for cell in cells) + 2 * _PADDING


def to_pdf(document: Document, fonts: Fonts | None = None) -> bytes:
    """A4 pages with embedded fonts. Text that the fonts cannot print is reported below the title.

    The same document and fonts give the same bytes. It uses the CPU for a while, so a server calls it in a thread.
    """
    with _FONTS_IN_USE:
        typesetter = Typesetter(fonts or system_fonts())
        pages = lay_out(document, typesetter)
        if warnings := typesetter.warnings():
            pages = lay_out(document, typesetter, warnings)
        output = BytesIO()
        canvas = Canvas(output, pagesize=(PAGE_WIDTH, PAGE_HEIGHT), invariant=True, pageCompression=True, lang="en")
        canvas.setTitle(_one_line(document.title))
        canvas.setSubject(_one_line(document.subtitle))
        canvas.setAuthor("")
        canvas.setCreator("Threefold")
        for page in pages:
            _draw(canvas, page)
        canvas.save()
        return output.getvalue()


def _draw(canvas: Canvas, page: PdfPage) -> None:
    for left, top, width, height, colour in page.boxes:
        canvas.setFillColor(colour)
        canvas.rect(left, PAGE_HEIGHT - top - height, width, height, stroke=0, fill=1)
    text = canvas.beginText()
    for left, top, line in page.lines:
        text.setTextOrigin(left + line.indent, PAGE_HEIGHT - top - line.style.size)
        text.setFillColor(line.style.colour)
        for font, characters in line.runs:
            text.setFont(font, line.style.size)
            text.textOut(characters)
    canvas.drawText(text)
    for index, (top, title) in enumerate(page.bookmarks):
        key = f"{canvas.getPageNumber()}-{index}"
        canvas.bookmarkHorizontalAbsolute(key, PAGE_HEIGHT - top)
        canvas.addOutlineEntry(_one_line(title) or "-", key)
    canvas.showPage()


def _one_line(text: str) -> str:
    return " ".join(text.encode(errors="replace").decode().split())[:200]
