"""Checks the headers of a relation's pages as PostgreSQL does when it reads them (storage/page/bufpage.c). Pure."""

from __future__ import annotations

import struct
from enum import Enum, auto
from typing import Final

from threefold.storage.vault.patches import BLOCK_BYTES

_PAGE: Final = struct.Struct(f"<10x4H{BLOCK_BYTES - 18}x")  # pd_flags, pd_lower, pd_upper, pd_special
_VALID_FLAGS: Final = 0x0007


class PageFault(Enum):
    """Why a page has no valid header."""

    EMPTY = auto()
    INVALID = auto()


def page_faults(chunk: bytes) -> dict[int, PageFault]:
    """Return the faults of a chunk's pages, by their numbers in it. A partial last page is being appended."""
    whole = memoryview(chunk)[: len(chunk) - len(chunk) % BLOCK_BYTES]
    faults = {}
    for index, (flags, lower, upper, special) in enumerate(_PAGE.iter_unpack(whole)):
        if not upper:
            faults[index] = PageFault.EMPTY
        elif flags > _VALID_FLAGS or not lower <= upper <= special <= BLOCK_BYTES or special % 4:
            faults[index] = PageFault.INVALID
    return faults
