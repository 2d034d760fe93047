"""Breaks plain text into lines for the PDF, and notes what the machine's fonts cannot print.

Each character gets one of the machine's TrueType fonts, which is loaded when it is first needed. The system's
GNU FriBidi library orders and joins right-to-left text.
"""

from __future__ import annotations

import ctypes
import re
import struct
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from itertools import groupby
from pathlib import Path

import reportlab
from reportlab.pdfbase import pdfmetrics
from reportlab.pdfbase.ttfonts import TTFError, TTFont

_LEFT_TO_RIGHT, _RIGHT_TO_LEFT = 0x110, 0x111  # FRIBIDI_PAR_LTR, FRIBIDI_PAR_RTL

SYSTEM_FOLDERS = ("/usr/share/fonts", "/usr/local/share/fonts", "~/.local/share/fonts", "~/.fonts", "/Library/Fonts")
# In the order of preference. Vera comes with reportlab, and has the letters of Western Europe.
_REGULAR = (
    *("DejaVuSans.ttf", "NotoSans-Regular.ttf", "LiberationSans-Regular.ttf", "Vera.ttf"),
    *("NotoSansArabic-Regular.ttf", "NotoNaskhArabic-Regular.ttf", "DroidSansFallback*.ttf", "wqy-*.ttc"),
    *("NanumGothic.ttf", "ipag*.ttf", "Arial Unicode.ttf", "FreeSerif.ttf", "NotoSans*-Regular.ttf", "Symbola*.ttf"),
)
_BOLD = ("DejaVuSans-Bold.ttf", "NotoSans-Bold.ttf", "LiberationSans-Bold.ttf", "VeraBd.ttf")


_WORD = re.compile(r" *[^ ]+")
_NEEDS_SHAPING = re.compile("[\u0900-\u0dff\u0f00-\u109f\u1780-\u17ff]")  # the scripts of India, Tibet, Myanmar, Khmer
_VARIATION_SELECTORS = range(0xFE00, 0xFE10)


def has_right_to_left(text: str) -> bool:
    return not text.isascii() and any(unicodedata.bidirectional(each) in ("R", "AL") for each in text)


def starts_right_to_left(text: str) -> bool:
    """Whether the first letter is written from right to left."""
    directions = map(unicodedata.bidirectional, text)
    return not text.isascii() and next((each for each in directions if each in ("L", "R", "AL")), "L") != "L"


def visual_order(line: str, *, right_to_left: bool) -> str | None:
    """Reorder a line for printing from left to right, with Arabic letters in their joined forms.

    Returns None if FriBidi is not installed or fails.
    """
    library = _fribidi()
    if library is None:
        return None
    characters = ctypes.c_uint32 * len(line)
    visual = characters()
    direction = ctypes.c_uint32(_RIGHT_TO_LEFT if right_to_left else _LEFT_TO_RIGHT)
    levels = library.fribidi_log2vis(
        characters(*map(ord, line)), len(line), ctypes.byref(direction), visual, None, None, None
    )
    return "".join(map(chr, visual)) if levels else None


@cache
def _fribidi() -> ctypes.CDLL | None:
    for name in ("libfribidi.so.0", "libfribidi.0.dylib"):
        try:
            return ctypes.CDLL(name)
        except OSError:
            continue
    return None


class Fonts:
    """The fonts in ``folders``, and those of reportlab."""

    def __init__(self, folders: Sequence[str | Path] = SYSTEM_FOLDERS) -> None:
        searched = [*(Path(each).expanduser() for each in folders), Path(reportlab.__file__).parent / "fonts"]
        files = [file for folder in searched for file in sorted(folder.rglob("*.tt[fc]"))]
        regular = _matching(files, _REGULAR)
        self._files = {False: regular, True: _matching(files, _BOLD) + regular}
        self._glyphs: dict[tuple[str, bool], tuple[str, float] | None] = {}

    def glyph(self, character: str, bold: bool) -> tuple[str, float] | None:
        """The name of the first font that has ``character``, and its width at size 1. None: no font has it."""
        if (character, bold) not in self._glyphs:
            fonts = filter(None, map(_load, self._files[bold]))
            font = next((each for each in fonts if each.face.charToGlyph.get(ord(character))), None)
            self._glyphs[character, bold] = font and (font.fontName, font.stringWidth(character, 1))
        return self._glyphs[character, bold]


@cache
def system_fonts() -> Fonts:
    return Fonts()


def _matching(files: list[Path], patterns: tuple[str, ...]) -> list[Path]:
    return list(dict.fromkeys(file for pattern in patterns for file in files if fnmatchcase(file.name, pattern)))


@cache
def _load(file: Path) -> TTFont | None:
    try:
        font = TTFont(str(file), str(file))
    except (TTFError, OSError, struct.error):  # unreadable, or with outlines that reportlab cannot embed
        return None
    pdfmetrics.registerFont(font)
    return font


@dataclass(frozen=True, slots=True)
class Style:
    size: float
    colour: str
    bold: bool = False

    @property
    def leading(self) -> float:
        return self.size * 1.35


@dataclass(frozen=True, slots=True)
class TypesetLine:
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

    def lines(self, text: str, style: Style, width: float) -> list[TypesetLine]:
        """At least one line. Line breaks are kept, and a word that is wider than ``width`` is broken."""
        found = []
        for paragraph in unicodedata.normalize("NFC", text).expandtabs(4).splitlines() or [""]:
            right_to_left = starts_right_to_left(paragraph)
            for line in self._wrap(paragraph, style, width):
                visual = self._visual(line, right_to_left)
                indent = max(0, width - self.width(visual, style)) if right_to_left else 0
                found.append(TypesetLine(self._runs(visual, style.bold), style, indent))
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
        if not has_right_to_left(line):
            return line
        visual = visual_order(line, right_to_left=right_to_left)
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
                letters = unicodedata.normalize("NFKC", character) if has_right_to_left(character) else character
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
