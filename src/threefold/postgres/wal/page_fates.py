"""Finds in the WAL what has last happened to some pages of tables and indexes. Pure.

A record's header is followed by those of its blocks, the length of its main data, each block's image and data, and the
main data (access/xlogrecord.h). The records that create or drop a relation's file name it in their main data.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from threefold.postgres.wal.page_images import decompress_image
from threefold.postgres.wal.record_search import HEADER_BYTES, main_data
from threefold.postgres.wal.splitter import WalSplitter

Page = tuple[bytes, int]  # a relation as `locator` gives it, and the number of a block in its main fork

_TRANSACTION: Final = 1  # these three are resource managers
_STORAGE: Final = 2
_DATABASE: Final = 4
_TRUNCATE: Final = 0x20
_MAX_BLOCK_ID: Final = 32
_OTHER_HEADERS: Final = {252: 5, 253: 3, 254: 5, 255: 2}  # XLR_BLOCK_ID_* → the header's length
_MAIN_DATA: Final = 254  # this id and the next end the headers
_FORK: Final = 0x0F
_HAS_IMAGE: Final = 0x10
_SAME_RELATION: Final = 0x80
_HAS_HOLE: Final = 0x01
_COMPRESSED: Final = 0x1C
_LOCATOR: Final = struct.Struct("<III")


class PageFate(Enum):
    """The last thing that the WAL says about a page."""

    WRITTEN = auto()
    EMPTIED = auto()  # its file was created, cut or dropped, or the page was copied while it was empty


def locator(tablespace: int, database: int, number: int) -> bytes:
    """Return the bytes by which the WAL names a relation's files."""
    return _LOCATOR.pack(tablespace, database, number)


class PageFates(WalSplitter):
    """Reads WAL, and collects in ``fates`` the last event of each of these pages that has one."""

    def __init__(self, pages: Iterable[Page]) -> None:
        super().__init__()
        self.fates: dict[Page, PageFate] = {}
        self._blocks: dict[bytes, set[int]] = {}
        for relation, block in pages:
            self._blocks.setdefault(relation, set()).add(block)
        self._mention = re.compile(b"|".join(map(re.escape, self._blocks)))

    def record(self, data: bytes, at: int, length: int) -> None:
        """Note what one record does to the pages."""
        manager = data[at + 17]
        if manager != _DATABASE and not self._mention.search(data, at, at + length):
            return
        raw = data[at : at + length]
        main = main_data(raw)
        if manager == _DATABASE:
            self._empty(relation for relation in self._blocks if relation[4:8] == main[:4])
        elif manager == _STORAGE and raw[16] & 0xF0 == _TRUNCATE:
            self._empty([main[4:16]], first=int.from_bytes(main[:4], "little"))
        elif manager in {_STORAGE, _TRANSACTION}:
            self._empty(relation for relation in self._blocks if relation in main)
        else:
            self._note_blocks(raw)

    def _empty(self, relations: Iterable[bytes], first: int = 0) -> None:
        """Note that these relations have lost their blocks from ``first`` on."""
        for relation in relations:
            for block in self._blocks.get(relation, ()):
                if block >= first:
                    self.fates[relation, block] = PageFate.EMPTIED

    def _note_blocks(self, raw: bytes) -> None:
        """Note the pages that a record changes."""
        at = HEADER_BYTES
        payload = 0  # the length of the blocks' images and data so far
        relation = b""
        changed = []
        while at + payload < len(raw) and raw[at] <= _MAX_BLOCK_ID:
            flags, data_bytes = struct.unpack_from("<BH", raw, at + 1)
            at += 4
            image_bytes = image_flags = 0
            if flags & _HAS_IMAGE:
                image_bytes, image_flags = struct.unpack_from("<H2xB", raw, at)
                at += 7 if image_flags & _HAS_HOLE and image_flags & _COMPRESSED else 5
            if not flags & _SAME_RELATION:
                relation = raw[at : at + _LOCATOR.size]
                at += _LOCATOR.size
            block = int.from_bytes(raw[at : at + 4], "little")
            at += 4
            if not flags & _FORK and block in self._blocks.get(relation, ()):
                changed.append(((relation, block), payload, image_bytes, image_flags & _COMPRESSED))
            payload += image_bytes + data_bytes
        while at + payload < len(raw):
            kind = raw[at]
            at += _OTHER_HEADERS.get(kind, len(raw))
            if kind >= _MAIN_DATA:
                break
        for page, offset, image_bytes, compression in changed:
            image = raw[at + offset : at + offset + image_bytes]
            is_empty = image and not any(decompress_image(compression, image))
            self.fates[page] = PageFate.EMPTIED if is_empty else PageFate.WRITTEN
