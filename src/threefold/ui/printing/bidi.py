"""Orders and joins right-to-left text for printing, with the system's GNU FriBidi library."""

from __future__ import annotations

import ctypes
import unicodedata
from functools import cache

_LEFT_TO_RIGHT, _RIGHT_TO_LEFT = 0x110, 0x111  # FRIBIDI_PAR_LTR, FRIBIDI_PAR_RTL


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
