"""The free room of a store, as Threefold's storage server or an SFTP server reports it. Pure.

S3 has no request for the free room or the quota of a bucket, so that of other stores is unknown.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

ROOM_HEADER: Final = "x-threefold-room"
READ_ONLY_HINT: Final = (
    "see in its kernel's log (dmesg) why its disk is read-only, repair the file system, and mount it writable"
)
INODES_HINT: Final = "delete other files on its disk, or enlarge it; `df -i` there shows the inodes"
_VALUE: Final = re.compile(r"free=([0-9]{1,20}), used=([0-9]{1,20}), reserve=([0-9]{1,20})")
_INODES: Final = re.compile(r", inodes=([0-9]{1,20}), free_inodes=([0-9]{1,20})")
_LARGE_OBJECT_BYTES: Final = 16 << 20  # a segment or a pack
_MIN_FREE_BYTES: Final = 512 << 20
_MIN_GROWTH: Final = 0.2
_NO_INODES: Final = 64  # writers keep some temporary files open, so a disk refuses them before its last inode
_MIN_FREE_INODES: Final = 100_000  # the entries of one segment can be that many files
_MIN_SHARE_OF_INODES: Final = 0.1


@dataclass(frozen=True, slots=True)
class Room:
    """How many more bytes a store takes, and how many its objects have, in all buckets."""

    free: int
    used: int  # 0 if the store does not tell
    reserve: int = 0  # the further bytes that it takes of a prune's new packs and manifests
    keeps_reserve: bool = True  # whether the server itself keeps room for a prune
    inodes: int = 0  # how many files the disk can have; 0 if it has no limit, or does not tell
    free_inodes: int = 0
    is_read_only: bool = False  # only an SFTP server tells this: the storage server stops on such a disk

    @property
    def has_no_inodes(self) -> bool:
        """Return whether the disk refuses new files, however many bytes are free."""
        return self.has_few_inodes and self.free_inodes < _NO_INODES

    @property
    def has_few_inodes(self) -> bool:
        """Return whether the disk will soon refuse new files."""
        return self.free_inodes < min(_MIN_FREE_INODES, _MIN_SHARE_OF_INODES * self.inodes)

    @property
    def is_full(self) -> bool:
        """Return whether the next segment or pack may be refused."""
        return self.free < _LARGE_OBJECT_BYTES or self.has_no_inodes

    @property
    def is_low(self) -> bool:
        """Return whether the store needs more room soon.

        The measure is the store's content and not the disk's size: 50 GB are plenty for a store of 2 GB, even if they
        are the last percent of a shared disk.
        """
        return self.free < max(_MIN_FREE_BYTES, _MIN_GROWTH * self.used)

    def encode(self) -> str:
        """Return the value of `ROOM_HEADER`."""
        value = f"free={self.free}, used={self.used}, reserve={self.reserve}"
        return f"{value}, inodes={self.inodes}, free_inodes={self.free_inodes}" if self.inodes else value


def decode_room(value: str) -> Room | None:
    """Parse the value of `ROOM_HEADER`, and ignore later fields. Returns None for an invalid value."""
    found = _VALUE.match(value)
    if found is None:
        return None
    inodes, free_inodes = map(int, more.groups()) if (more := _INODES.match(value, found.end())) else (0, 0)
    return Room(int(found[1]), int(found[2]), int(found[3]), inodes=inodes, free_inodes=free_inodes)
