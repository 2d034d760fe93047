"""Decompresses the page images in WAL records (wal_compression), and reads the rows of a page. Pure.

Only a few catalog pages are read, so pglz and LZ4 need no library.
"""

from __future__ import annotations

import struct
from typing import Final

import zstandard

from threefold.kernel.errors import Damaged
from threefold.postgres.wal.layout import PAGE_BYTES

_PGLZ: Final = 0x04
_LZ4: Final = 0x08

# storage/bufpage.h, storage/itemid.h, access/htup_details.h
_LOWER_AT: Final = 12
_ITEMS_AT: Final = 24
_ITEM_IS_NORMAL: Final = 1
_ROW_HEADER: Final = struct.Struct("<II12xHB")  # xmin, xmax, flags, the header's length
_XMIN_FLAGS: Final = 0x0300
_XMIN_ABORTED: Final = 0x0200
_XMAX_LOCKS_OR_ABORTED: Final = 0x0880


def decompress_image(compression: int, image: bytes) -> bytes:
    """Decompress a page image from a WAL record, and return the page without its free space.

    ``compression`` is the record's BKPIMAGE_COMPRESS flag, or 0 for none. Raises Damaged for an invalid image.
    """
    if not compression:
        return image
    try:
        page = _pglz(image) if compression == _PGLZ else _lz4(image) if compression == _LZ4 else _zstd(image)
    except (IndexError, zstandard.ZstdError):
        raise _invalid() from None
    if len(page) > PAGE_BYTES:
        raise _invalid()
    return page


def whole_page(compression: int, image: bytes, hole_at: int) -> bytes:
    """Return the page of an image, with its free space at ``hole_at``. Raises Damaged."""
    page = decompress_image(compression, image)
    return page if len(page) == PAGE_BYTES else page[:hole_at] + bytes(PAGE_BYTES - len(page)) + page[hole_at:]


def row_of_page(page: bytes, offset: int, *, only_live: bool = False) -> tuple[int, bytes]:
    """Return the transaction that wrote the row with the number ``offset``, and the row's data, which may be empty.

    With ``only_live``, a row counts as absent if its flags or its xmax suggest that it is dead.
    """
    item = int.from_bytes(page[_ITEMS_AT + 4 * offset - 4 : _ITEMS_AT + 4 * offset], "little")
    begin = item & 0x7FFF
    if item >> 15 & 3 != _ITEM_IS_NORMAL or begin + _ROW_HEADER.size > len(page):
        return 0, b""
    xmin, xmax, flags, header = _ROW_HEADER.unpack_from(page, begin)
    is_dead = flags & _XMIN_FLAGS == _XMIN_ABORTED or (xmax and not flags & _XMAX_LOCKS_OR_ABORTED)
    return xmin, b"" if only_live and is_dead else page[begin + header : begin + (item >> 17)]


def live_rows(pages: bytes) -> list[bytes]:
    """Return the data of the rows in pages of a table. Without the transactions' outcomes, that is an estimate."""
    rows = []
    for start in range(0, len(pages), PAGE_BYTES):
        page = pages[start : start + PAGE_BYTES]
        items = (int.from_bytes(page[_LOWER_AT : _LOWER_AT + 2], "little") - _ITEMS_AT) // 4
        rows += [row_of_page(page, offset + 1, only_live=True)[1] for offset in range(items)]
    return [row for row in rows if row]


def _invalid() -> Damaged:
    """Build the error for a page image that cannot be decompressed."""
    return Damaged("invalid page image in the WAL", hint="run `threefold verify` for a full report")


def _zstd(image: bytes) -> bytes:
    """Decompress a page image with Zstandard. Raises Damaged if it claims to be larger than a page."""
    if zstandard.frame_content_size(image) > PAGE_BYTES:  # `decompress` would allocate it
        raise _invalid()
    return zstandard.decompress(image, max_output_size=PAGE_BYTES)


def _pglz(image: bytes) -> bytes:
    """Decompress a page image in PostgreSQL's own format, pglz (common/pg_lzcompress.c).

    Each bit of a control byte announces a literal byte or a match.
    """
    page, at, control = bytearray(), 0, 1
    while at < len(image):
        if control == 1:
            control, at = image[at] | 0x100, at + 1
            continue
        if control & 1:
            length, distance = (image[at] & 0x0F) + 3, (image[at] & 0xF0) << 4 | image[at + 1]
            at += 2
            if length == 18:
                length, at = length + image[at], at + 1
            _repeat(page, distance, length)
        else:
            page.append(image[at])
            at += 1
        control >>= 1
    return bytes(page)


def _lz4(image: bytes) -> bytes:
    """Decompress a page image in the LZ4 block format.

    Each token has the lengths of some literal bytes and of a match. The last token has no match.
    """
    page, at = bytearray(), 0
    while True:
        token = image[at]
        length, at = _lz4_length(image, at + 1, token >> 4)
        page += image[at : at + length]
        at += length
        if at >= len(image):
            return bytes(page)
        distance = image[at] | image[at + 1] << 8
        length, at = _lz4_length(image, at + 2, token & 0x0F)
        _repeat(page, distance, length + 4)


def _lz4_length(image: bytes, at: int, length: int) -> tuple[int, int]:
    """Complete an LZ4 length, which continues at ``at`` if its 4 bits are 15. Returns it and the next index."""
    continues = length == 15
    while continues:
        length, continues, at = length + image[at], image[at] == 255, at + 1
    return length, at


def _repeat(page: bytearray, distance: int, length: int) -> None:
    """Append a match to the decompressed page: ``length`` bytes that repeat those from ``distance`` bytes back.

    Raises Damaged if the match begins before the page or makes it too long.
    """
    if not 0 < distance <= len(page) or len(page) + length > PAGE_BYTES:
        raise _invalid()
    page += (page[-distance:][:length] * (length // distance + 1))[:length]
