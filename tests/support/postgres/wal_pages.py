"""WAL that is built page by page, without PostgreSQL."""

import struct

import google_crc32c

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import (
    Record,
)

MB = 2**20
PAGE = 8192
BASE = 5 * MB  # a segment's start, for segments of 1 MB


class Log:
    """Writes records as PostgreSQL does, from `BASE` on."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.whole: list[Record] = []
        self.previous = 0

    @property
    def at(self) -> int:
        return BASE + len(self.data)

    def _header(self, info: int = 0, remaining: int = 0) -> None:
        if self.at % PAGE == 0:
            long = self.at % MB == 0
            self.data += struct.pack("<HHIQI4x", 0xD118, info | (2 if long else 0), 1, self.at, remaining)
            self.data += struct.pack("<QII", 7, MB, PAGE) if long else b""

    def record(self, body: bytes, *, info: int = 0, manager: int = 10, header_info: int = 0) -> int:
        """Append a record. Return the position at which it is complete."""
        boundary = self.at
        self._header(header_info)
        start = self.at
        head = struct.pack("<IIQBBxx", 24 + len(body), 3, self.previous, info, manager)
        raw = head + struct.pack("<I", google_crc32c.extend(google_crc32c.value(body), head)) + body
        left = raw
        while left:
            self._header(1, len(left))
            room = PAGE - self.at % PAGE
            self.data += left[:room]
            left = left[room:]
        whole_at = self.at
        self.data += bytes(-len(self.data) % 8)
        if (manager, info) == (0, 0x40):
            self.data += bytes(-self.at % MB)
        self.whole.append(Record(Lsn(start), Lsn(self.at), Lsn(self.previous), len(raw), manager, info))
        self.previous = start
        assert boundary <= start
        return whole_at

    def switch(self) -> int:
        return self.record(b"", info=0x40, manager=0)
