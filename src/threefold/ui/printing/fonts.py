"""Finds a font for each character among the TrueType fonts of the machine. A font is loaded when it is first needed."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import reportlab
from reportlab.pdfbase import pdfmetrics
from reportlab.pdfbase.ttfonts import TTFError, TTFont

SYSTEM_FOLDERS = ("/usr/share/fonts", "/usr/local/share/fonts", "~/.local/share/fonts", "~/.fonts", "/Library/Fonts")
# In the order of preference. Vera comes with reportlab, and has the letters of Western Europe.
_REGULAR = (
    *("DejaVuSans.ttf", "NotoSans-Regular.ttf", "LiberationSans-Regular.ttf", "Vera.ttf"),
    *("NotoSansArabic-Regular.ttf", "NotoNaskhArabic-Regular.ttf", "DroidSansFallback*.ttf", "wqy-*.ttc"),
    *("NanumGothic.ttf", "ipag*.ttf", "Arial Unicode.ttf", "FreeSerif.ttf", "NotoSans*-Regular.ttf", "Symbola*.ttf"),
)
_BOLD = ("DejaVuSans-Bold.ttf", "NotoSans-Bold.ttf", "LiberationSans-Bold.ttf", "VeraBd.ttf")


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
