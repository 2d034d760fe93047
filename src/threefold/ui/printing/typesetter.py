"""Breaks plain text into lines for the PDF, and notes what the machine's fonts cannot print."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby

from threefold.ui.printing import bidi
from threefold.ui.printing.fonts import Fonts

_WORD = re.compile(r" *[^ ]+")
_NEEDS_SHAPING = re.compile("[\u0900-\u0dff\u0f00-\u109f\u1780-\u17ff]")  # the scripts of India, Tibet, Myanmar, Khmer
_VARIATION_SELECTORS = range(0xFE00, 0xFE10)


@dataclass(frozen=True, slots=True)
class Style:
    size: float
    colour: str
    bold: bool = False

    @property
    def leading(self) -> float:
        return self.size * 1.35


@dataclass(frozen=True, slots=True)
class Line:
    """One typeset line of text.

    ``runs`` holds pairs of a font's name and text, from left to right. ``indent`` is from the left edge, in points.
    """

    runs: tuple[tuple[str, str], ...]
    style: Style
    indent: float = 0


class Typesetter:
    """Sets the text of one document in lines, with a font for each character.

    A character without a font is printed as its code, such as [U+4E2D].
    """

    def __init__(self, fonts: Fonts) -> None:
        self._fonts = fonts
        self._missing: set[str] = set()
        self._unshaped = False

    def warnings(self) -> list[str]:
        """Sentences about the text so far that is not printed as it was written."""
        found = []
        if self._missing:
            found.append(
                f"No installed font has {len(self._missing)} of the characters in this document. They are printed as "
                f"Unicode numbers, such as {_code(min(self._missing))}. The HTML version shows them. To print them, "
                "install fonts (Debian: fonts-dejavu-core, fonts-noto-core, fonts-wqy-microhei)."
            )
        if self._unshaped:
            found.append(
                "Some letters in this document may be joined or ordered wrongly. The HTML version shows them "
                "correctly. Arabic, Urdu and Hebrew need the FriBidi library (Debian: libfribidi0)."
            )
        return found

    def width(self, text: str, style: Style) -> float:
        return style.size * sum(self._advance(each, style.bold) for each in text)

    def lines(self, text: str, style: Style, width: float) -> list[Line]:
        """At least one line. Line breaks are kept, and a word that is wider than ``width`` is broken."""
        found = []
        for paragraph in unicodedata.normalize("NFC", text).expandtabs(4).splitlines() or [""]:
            right_to_left = bidi.starts_right_to_left(paragraph)
            for line in self._wrap(paragraph, style, width):
                visual = self._visual(line, right_to_left)
                indent = max(0, width - self.width(visual, style)) if right_to_left else 0
                found.append(Line(self._runs(visual, style.bold), style, indent))
        return found

    def _wrap(self, paragraph: str, style: Style, width: float) -> Iterator[str]:
        line, used = "", 0.0
        for word in _WORD.findall(paragraph.rstrip(" ")):
            fits = self.width(word.lstrip(" "), style) <= width
            for piece in [word] if fits else word:
                needed = self.width(piece, style)
                if line and used + needed > width:
                    yield line
                    line = piece.lstrip(" ")
                    used = self.width(line, style)
                else:
                    line, used = line + piece, used + needed
        yield line

    def _visual(self, line: str, right_to_left: bool) -> str:
        self._unshaped |= _NEEDS_SHAPING.search(line) is not None
        if not bidi.has_right_to_left(line):
            return line
        visual = bidi.visual_order(line, right_to_left=right_to_left)
        self._unshaped |= visual is None
        return visual or line

    def _runs(self, line: str, bold: bool) -> tuple[tuple[str, str], ...]:
        glyphs = []
        for character in line:
            if _is_invisible(character):
                continue
            if glyph := self._fonts.glyph(character, bold):
                glyphs.append((glyph[0], character))
            else:
                letters = unicodedata.normalize("NFKC", character) if bidi.has_right_to_left(character) else character
                self._missing.update(letters)
                glyphs.extend(self._runs("".join(map(_code, letters)), bold))
        return tuple((font, "".join(text for _, text in run)) for font, run in groupby(glyphs, lambda each: each[0]))

    def _advance(self, character: str, bold: bool) -> float:
        if _is_invisible(character):
            return 0
        glyph = self._fonts.glyph(character, bold)
        return glyph[1] if glyph else sum(self._advance(each, bold) for each in _code(character))


def _is_invisible(character: str) -> bool:
    if " " <= character <= "~":
        return False
    return unicodedata.category(character) in ("Cc", "Cf") or ord(character) in _VARIATION_SELECTORS


def _code(character: str) -> str:
    return f"[U+{ord(character):04X}]"
