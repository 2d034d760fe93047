"""Encodes the requests of SFTP version 3 and decodes its replies. Pure.

The formats are those of draft-ietf-secsh-filexfer-02, and for the extensions those of OpenSSH's file PROTOCOL and of
sftp_program.py. A reply that is too short raises `struct.error`.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from stat import S_ISDIR, S_ISLNK, S_ISREG
from typing import Final, NamedTuple

from threefold.storage.room import Room

HARDLINK: Final = "hardlink@openssh.com"
FSYNC: Final = "fsync@openssh.com"
POSIX_RENAME: Final = "posix-rename@openssh.com"
_READ_ONLY: Final = 0x1  # SSH_FXE_STATVFS_ST_RDONLY in the file PROTOCOL of OpenSSH
STATVFS: Final = "statvfs@openssh.com"
CREATE: Final = "create@threefold"
DIGEST: Final = "digest@threefold"
KEPT_STATUS: Final = "status@threefold"
CHUNK_BYTES: Final = 32768  # every server takes a read or a write of this size
VERSION: Final = 3

_NO_ATTRIBUTES: Final = bytes(4)
_FOR_READING: Final = struct.pack(">I", 0x01)
_FOR_WRITING: Final = struct.pack(">I", 0x02)
_FOR_NEW_FILE: Final = struct.pack(">I", 0x02 | 0x08 | 0x20)  # write, create, exclusive


class PacketType(IntEnum):
    """The types of packets."""

    INIT = 1
    VERSION = 2
    OPEN = 3
    CLOSE = 4
    READ = 5
    WRITE = 6
    LSTAT = 7
    FSTAT = 8
    OPENDIR = 11
    READDIR = 12
    REMOVE = 13
    MKDIR = 14
    RMDIR = 15
    STAT = 17
    STATUS = 101
    HANDLE = 102
    DATA = 103
    NAME = 104
    ATTRS = 105
    EXTENDED = 200
    EXTENDED_REPLY = 201


class Status(IntEnum):
    """The results that the client tells apart. FAILURE includes "exists", a full disk and an I/O error."""

    OK = 0
    EOF = 1
    NO_SUCH_FILE = 2
    PERMISSION_DENIED = 3
    FAILURE = 4


class SftpRequest(NamedTuple):
    """A request without its number. ``success`` is the type of the reply if it succeeds."""

    kind: PacketType
    fields: bytes
    success: PacketType = PacketType.STATUS

    def encode(self, number: int) -> bytes:
        """Return the packet. Its reply will have the same ``number``."""
        return struct.pack(">IBI", len(self.fields) + 5, self.kind, number) + self.fields


@dataclass(frozen=True, slots=True)
class FileAttributes:
    """What the server says about a file. ``modified`` is in seconds, by the server's clock."""

    size: int
    mode: int
    modified: int
    owner: int

    @property
    def is_file(self) -> bool:
        return S_ISREG(self.mode)

    @property
    def is_folder(self) -> bool:
        return S_ISDIR(self.mode)

    @property
    def is_link(self) -> bool:
        return S_ISLNK(self.mode)


class SftpReply:
    """A reply. If it is `ok`, the method that fits the request decodes it."""

    __slots__ = ("_fields", "ok", "status")

    def __init__(self, kind: int, fields: bytes) -> None:
        self._fields = fields
        self.status: int = _Reader(fields).number() if kind == PacketType.STATUS else Status.OK
        self.ok = self.status == Status.OK

    @property
    def is_missing(self) -> bool:
        """Return whether the file, or a folder of its path, does not exist."""
        return self.status == Status.NO_SUCH_FILE

    def message(self) -> str:
        """Return the server's text for a failure, safe for a terminal."""
        text = _Reader(self._fields[4:]).text() if len(self._fields) > 4 else ""
        return "".join(filter(str.isprintable, text[:100])).lower() or f"status {self.status}"

    def value(self) -> bytes:
        """Return the handle of an opened file, or the bytes that were read."""
        return _Reader(self._fields).string()

    def attributes(self) -> FileAttributes:
        """Return the result of `stat` or `fstat`."""
        return _Reader(self._fields).attributes()

    def names(self) -> dict[str, FileAttributes]:
        """Return the entries that `readdir` has found."""
        reader = _Reader(self._fields)
        found = {}
        for _ in range(reader.number()):
            name = reader.text()
            reader.string()  # a line as from `ls -l`
            found[name] = reader.attributes()
        return found

    def extensions(self) -> frozenset[str]:
        """Return the names of the extensions in the server's first packet."""
        reader = _Reader(self._fields)
        found = set()
        while not reader.at_end:
            found.add(reader.text())
            reader.string()  # its version
        return frozenset(found)

    def room(self) -> Room | None:
        """Return the room that `statvfs` has found, or None if the file system states no size."""
        numbers = struct.unpack_from(">10Q", self._fields)
        _, block_bytes, blocks, _, free_blocks, files, _, free_files, _, flags = numbers
        if not blocks:
            return None
        return Room(
            block_bytes * free_blocks,
            used=0,
            keeps_reserve=False,
            inodes=files,
            free_inodes=free_files,
            is_read_only=bool(flags & _READ_ONLY),
        )


class _Reader:
    """Reads the fields of a reply one after the other."""

    def __init__(self, fields: bytes) -> None:
        self._fields = fields
        self._at = 0

    @property
    def at_end(self) -> bool:
        return self._at == len(self._fields)

    def _take(self, size: int) -> bytes:
        """Read the next ``size`` bytes."""
        taken = self._fields[self._at : self._at + size]
        if len(taken) < size:
            raise struct.error("the reply is too short")
        self._at += size
        return taken

    def number(self, size: int = 4) -> int:
        """Read an unsigned number of ``size`` bytes."""
        return int.from_bytes(self._take(size))

    def string(self) -> bytes:
        """Read bytes that follow their length."""
        return self._take(self.number())

    def text(self) -> str:
        """Read a name or a message. A name that is not UTF-8 keeps its bytes."""
        return self.string().decode(errors="surrogateescape")

    def attributes(self) -> FileAttributes:
        """Read a file's attributes. Flags say which are present; the others are 0."""
        flags = self.number()
        size = self.number(8) if flags & 0x01 else 0
        owner = 0
        if flags & 0x02:
            owner = self.number()
            self._take(4)  # the group
        mode = self.number() if flags & 0x04 else 0
        modified = 0
        if flags & 0x08:
            self._take(4)  # the time of the last access
            modified = self.number()
        if flags & 0x80000000:
            for _ in range(2 * self.number()):  # names and values of extended attributes
                self.string()
        return FileAttributes(size, mode, modified, owner)


def _strings(*values: str | bytes) -> bytes:
    """Encode each value after its length."""
    encoded = b""
    for value in values:
        raw = value.encode(errors="surrogateescape") if isinstance(value, str) else value
        encoded += len(raw).to_bytes(4) + raw
    return encoded


def open_existing(path: str) -> SftpRequest:
    """Open a file for reading."""
    return SftpRequest(PacketType.OPEN, _strings(path) + _FOR_READING + _NO_ATTRIBUTES, PacketType.HANDLE)


def open_folder(path: str) -> SftpRequest:
    """Open a folder for `fsync`. Because of the final slash, a FIFO in its place cannot block the server."""
    return open_existing(f"{path}/")


def open_for_writing(path: str) -> SftpRequest:
    """Open an existing file for writing, which leaves its content as it is."""
    return SftpRequest(PacketType.OPEN, _strings(path) + _FOR_WRITING + _NO_ATTRIBUTES, PacketType.HANDLE)


def open_new(path: str) -> SftpRequest:
    """Create a file that must not exist, and open it for writing."""
    return SftpRequest(PacketType.OPEN, _strings(path) + _FOR_NEW_FILE + _NO_ATTRIBUTES, PacketType.HANDLE)


def close(handle: bytes) -> SftpRequest:
    """Release a handle. The server may give the same one to the next file."""
    return SftpRequest(PacketType.CLOSE, _strings(handle))


def read(handle: bytes, start: int, length: int) -> SftpRequest:
    """Read up to ``length`` bytes of an open file."""
    return SftpRequest(PacketType.READ, _strings(handle) + struct.pack(">QI", start, length), PacketType.DATA)


def write(handle: bytes, start: int, data: bytes) -> SftpRequest:
    """Write to an open file."""
    return SftpRequest(PacketType.WRITE, _strings(handle) + struct.pack(">QI", start, len(data)) + data)


def stat(path: str) -> SftpRequest:
    """Ask for the attributes of the file that has this path now."""
    return SftpRequest(PacketType.STAT, _strings(path), PacketType.ATTRS)


def lstat(path: str) -> SftpRequest:
    """Ask for the attributes of an entry, without following a symbolic link."""
    return SftpRequest(PacketType.LSTAT, _strings(path), PacketType.ATTRS)


def fstat(handle: bytes) -> SftpRequest:
    """Ask for the attributes of an open file."""
    return SftpRequest(PacketType.FSTAT, _strings(handle), PacketType.ATTRS)


def opendir(path: str) -> SftpRequest:
    """Open a folder for `readdir`."""
    return SftpRequest(PacketType.OPENDIR, _strings(path), PacketType.HANDLE)


def readdir(handle: bytes) -> SftpRequest:
    """Ask for the next entries of a folder, which come in no order."""
    return SftpRequest(PacketType.READDIR, _strings(handle), PacketType.NAME)


def remove(path: str) -> SftpRequest:
    """Remove one name of a file."""
    return SftpRequest(PacketType.REMOVE, _strings(path))


def mkdir(path: str) -> SftpRequest:
    """Create a folder in an existing one."""
    return SftpRequest(PacketType.MKDIR, _strings(path) + _NO_ATTRIBUTES)


def rmdir(path: str) -> SftpRequest:
    """Remove a folder if it is empty."""
    return SftpRequest(PacketType.RMDIR, _strings(path))


def link(existing: str, new: str) -> SftpRequest:
    """Give a file a second name, unless that name is taken."""
    return SftpRequest(PacketType.EXTENDED, _strings(HARDLINK, existing, new))


def rename(old: str, new: str) -> SftpRequest:
    """Move a file, and atomically replace one that has the new name."""
    return SftpRequest(PacketType.EXTENDED, _strings(POSIX_RENAME, old, new))


def fsync(handle: bytes) -> SftpRequest:
    """Write an open file or folder to the disk."""
    return SftpRequest(PacketType.EXTENDED, _strings(FSYNC, handle))


def statvfs(path: str) -> SftpRequest:
    """Ask for the room of the file system that has this path."""
    return SftpRequest(PacketType.EXTENDED, _strings(STATVFS, path), PacketType.EXTENDED_REPLY)


def create(root: str, key: str, body: bytes) -> SftpRequest:
    """Create an object durably in the store at ``root``. The reply's value is "created", "exists" or "not done"."""
    return SftpRequest(PacketType.EXTENDED, _strings(CREATE, root, key, body), PacketType.EXTENDED_REPLY)


def digest(path: str) -> SftpRequest:
    """Ask for the SHA-256 of a file."""
    return SftpRequest(PacketType.EXTENDED, _strings(DIGEST, path), PacketType.EXTENDED_REPLY)


def kept_status(root: str, now_ns: int = 0) -> SftpRequest:
    """Ask what the server keeps of the store at ``root``, and tell it the time. The reply's value is JSON."""
    fields = _strings(KEPT_STATUS, root) + struct.pack(">Q", now_ns)
    return SftpRequest(PacketType.EXTENDED, fields, PacketType.EXTENDED_REPLY)


def open_history(root: str, prefix: str, query: str) -> SftpRequest:
    """Open the list of the versions below a prefix for `next_versions`. ``query`` has the filters as JSON."""
    return SftpRequest(PacketType.EXTENDED, _strings("history@threefold", root, prefix, query), PacketType.HANDLE)


def next_versions(handle: bytes) -> SftpRequest:
    """Ask for the next versions, which come as JSON and in no order."""
    return SftpRequest(PacketType.EXTENDED, _strings("next-versions@threefold", handle), PacketType.EXTENDED_REPLY)


def read_version(path: str, version: str, start: int, length: int) -> SftpRequest:
    """Read up to ``length`` bytes of a live or kept version."""
    fields = _strings("read-version@threefold", path, version) + struct.pack(">QI", start, length)
    return SftpRequest(PacketType.EXTENDED, fields, PacketType.DATA)
