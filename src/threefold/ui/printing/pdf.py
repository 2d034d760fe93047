"""Renders a document as PDF. Text is drawn directly, so reportlab never reads it as markup."""

from __future__ import annotations

import threading
from io import BytesIO

from reportlab.pdfgen.canvas import Canvas

from threefold.ui.printing.document import Document
from threefold.ui.printing.fonts import Fonts, system_fonts
from threefold.ui.printing.pdf_layout import PAGE_HEIGHT, PAGE_WIDTH, Page, lay_out
from threefold.ui.printing.typesetter import Typesetter

_FONTS_IN_USE = threading.Lock()  # reportlab's fonts are global, and not thread-safe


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


def _draw(canvas: Canvas, page: Page) -> None:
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
