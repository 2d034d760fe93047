"""A version: the state of one path, and when the agent saw it. Pure.

A record is `_FIXED`, then the path, the user's name, the group's name and the data. Numbers are big-endian.
The mode's upper four bits are the `Flag`s. Extended attributes (extended_attributes.py) follow the names of a file's
chunks in the data, and are all of a folder's data. An earlier build ignores the flags and a folder's data. It cannot
restore a file with attributes, which therefore needs the feature ``file-attributes``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from hashlib import sha256
from operator import itemgetter
from typing import Final, NamedTuple

from threefold.kernel.errors import Damaged
from threefold.storage.vault.chunker import CHUNK_BYTES, CHUNK_ID_BYTES

_FIXED: Final = struct.Struct(">IBBIBHIIQqqQIIQQq?")
_LENGTHS: Final = struct.Struct(">IBBI")  # of the four parts that follow `_FIXED`
_STAT: Final = struct.Struct(">10xBHIIQqqQ")
_ORIGIN: Final = struct.Struct(">53xIIQQ8x?")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


class Kind(IntEnum):
    """What a path is in a version. DELETED records that the path has ceased to exist."""

    DELETED = 0
    FILE = 1
    FOLDER = 2
    LINK = 3


class Flag:
    """The bits of `Version.flags`. They are plain numbers, because a scan combines them for each file."""

    ATTRIBUTES_READ: Final = 0o010000  # the path had exactly the version's extended attributes
    ATTRIBUTES_OMITTED: Final = 0o020000  # the path had some, but the feature for them was held back
    OWNERS_BY_NUMBER: Final = 0o040000  # of the root: the set is a container's volume, or its settings say so
    OWNERS_BY_NAME: Final = 0o100000  # of the root: its settings say so
    OPEN: Final = 0o100000  # of any other path: the file was still being written
    PARTIAL: Final = 0o140000  # `OPEN`, and the file is known to have got more, which the stores lack
    ALL: Final = 0o170000


_KINDS: Final = tuple(Kind)
_FILE, _FOLDER = int(Kind.FILE), int(Kind.FOLDER)


class Version(NamedTuple):
    """The state of one path of a set after a change, and where that change lies in the WAL and in time.

    ``path`` is relative to the set; b"" is its root, which is a folder or the set's only file.

    The change happened after the agent had received the WAL up to ``after`` on ``line`` (storage/quorum/log_parts.py),
    and was read when it had received it up to ``before``. ``changed_us`` is its time by the primary's clock.
    ``watched`` says that the kernel reported the change directly. Otherwise a scan found it, ``after`` may be much
    earlier, and the time is an estimate (protect/files/storing/batch.py).
    """

    path: bytes
    user: bytes = b""
    group: bytes = b""
    data: bytes = b""  # the names of a file's chunks, or the target of a link
    kind: Kind = Kind.DELETED
    mode: int = 0
    uid: int = 0
    gid: int = 0
    size: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0
    inode: int = 0
    run: int = 0
    line: int = 0
    after: int = 0
    before: int = 0
    changed_us: int = 0
    watched: bool = False
    flags: int = 0
    attributes: bytes = b""

    @property
    def chunks(self) -> list[bytes]:
        """Return the names of the chunks of a file's content, in order. Any other kind of path has none."""
        data = self.data if self.kind is Kind.FILE else b""
        return [data[at : at + CHUNK_ID_BYTES] for at in range(0, len(data), CHUNK_ID_BYTES)]

    @property
    def is_open(self) -> bool:
        """Return whether the file was read while it was still being written."""
        return bool(self.path and self.flags & Flag.OPEN)

    @property
    def is_partial(self) -> bool:
        """Return whether this is known to be only a part of the file, which no recovery gives."""
        return self.is_open and self.flags & Flag.PARTIAL == Flag.PARTIAL

    @property
    def target(self) -> bytes:
        """Return the path to which the symbolic link points, if this is the version of a link."""
        return self.data

    @property
    def changed(self) -> datetime:
        """Return the time of the change, by the primary's clock."""
        return time_of(self.changed_us)

    @property
    def id(self) -> str:
        """Return the short id by which `threefold files restore --version` selects this version of its path."""
        return sha256(encode(self)).hexdigest()[:8]


def microseconds(moment: datetime) -> int:
    """Convert a time to microseconds since 1970, the unit of `Version.changed_us`."""
    return (moment - _EPOCH) // _MICROSECOND


def time_of(micros: int) -> datetime:
    """Convert microseconds since 1970, the unit of `Version.changed_us`, to a time in UTC."""
    return _EPOCH + micros * _MICROSECOND


def encode(version: Version) -> bytes:
    """Return the *record* of a version: the bytes that journal entries, manifests and tables store."""
    parts = *version[:3], version.data + version.attributes
    return b"".join((_FIXED.pack(*map(len, parts), version.kind, version.mode | version.flags, *version[6:18]), *parts))


def decode(record: bytes) -> Version:
    """Return the version that a record from `encode` describes."""
    path, user, group, _, kind, mode, *numbers = _FIXED.unpack_from(record)
    path += _FIXED.size
    user += path
    group += user
    flags, end = mode & Flag.ALL, len(record)
    if flags and kind == _FILE:
        end = group + -(-numbers[2] // CHUNK_BYTES) * CHUNK_ID_BYTES  # a name for each chunk of its size
    elif flags and kind == _FOLDER:
        end = group
    parts = record[_FIXED.size : path], record[path:user], record[user:group], record[group:end]
    return tuple.__new__(Version, (*parts, _KINDS[kind], mode - flags, *numbers, flags, record[end:]))


# Parts of a record, for loops over all files.
stat_of: Final = _STAT.unpack_from  # from ``kind`` to ``inode``
origin_of: Final = _ORIGIN.unpack_from  # from ``run`` to ``before``, and ``watched``
KIND_AT: Final = _LENGTHS.size
INODE_AT: Final = _STAT.size - 8
STAT: Final = struct.Struct(">BHIIQqqQ")  # the same fields as `stat_of`, without the bytes before them
totals_in: Final = struct.Struct(">B10xQ8xq8x").iter_unpack  # ``kind``, ``size`` and ``ctime_ns`` of each `STAT`
_stat_bytes: Final = itemgetter(slice(KIND_AT, _STAT.size))


def stats_of(records: Iterable[bytes]) -> bytes:
    """Return the packed `STAT` of each of these records, concatenated."""
    return b"".join(map(_stat_bytes, records))


def kinds_in(stats: bytes) -> bytes:
    """Return the `Kind` in each of these concatenated `STAT`s, as one byte each."""
    return stats[:: STAT.size]


def split(records: bytes | bytearray) -> Iterator[tuple[bytes | bytearray, bytes | bytearray]]:
    """Split concatenated records, and yield the `sort_key` and the record of each version. Raises Damaged."""
    at, fixed = 0, _FIXED.size
    while at + fixed <= len(records):
        lengths = _LENGTHS.unpack_from(records, at)
        end = at + fixed + sum(lengths)
        yield records[at + fixed : at + fixed + lengths[0]].replace(b"/", b"\0"), records[at:end]
        at = end
    if at != len(records):
        raise Damaged("a list of versions is truncated")


def split_all(records: bytes) -> tuple[list[bytes], list[bytes]]:
    """Split concatenated records as `split` does, in half the time, into a list of keys and a list of records."""
    keys, parts, at, fixed, lengths = [], [], 0, _FIXED.size, _LENGTHS.unpack_from
    last, as_keys = len(records) - fixed, sort_key(records)
    while at <= last:
        path, user, group, data = lengths(records, at)
        start = at + fixed
        keys.append(as_keys[start : start + path])
        parts.append(records[at : (at := start + path + user + group + data)])
    if at != len(records):
        raise Damaged("a list of versions is truncated")
    return keys, parts


def sort_key(path: bytes) -> bytes:
    """Return the key that sorts paths in *tree order*: everything below a folder directly follows that folder.

    For example, ``a/b`` sorts before ``a.txt``, although "/" comes after ".".
    """
    return path.replace(b"/", b"\0")


def below(path: bytes) -> tuple[bytes, bytes]:
    """Return the range [first, end) of the sort keys of a path and of everything below it."""
    return (sort_key(path), sort_key(path) + b"\x01") if path else (b"", b"\xff" * 300)


def is_safe(path: bytes) -> bool:
    """Decide whether a path stays inside its set: it has no NUL, and no empty, "." or ".." component."""
    return not path or (b"\0" not in path and not {b"", b".", b".."} & set(path.split(b"/")))


def shown(path: bytes) -> str:
    """Return a path as text for people, on one line. Bytes that are not printable UTF-8 are escaped."""
    text = path.decode(errors="backslashreplace")
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)
