"""The binary format of entries, seals, segments and bundles. Pure.

    offset  size
         0     4  magic ``3FLG``
         4     1  version, 1; 2: the payload is several zstd frames (segments only)
         5     1  kind: 1 start (slot 0), 2 entry, 3 seal, 4 segment, 5 bundle
         6     2  key: the first bytes of the id of the master key that encrypts the object (zero: the first master key)
         8     8  log: PostgreSQL's system identifier in the first part of the log
        16     8  epoch   }  entry, seal: its own position; segment: the slot that holds the byte after its end,
        24     8  slot    }  where a reader continues; bundle: the epoch and the bundle's number
        32    16  writer: a random id, new for every attempt to lead
        48     4  timeline
        52     8  start LSN
        60     8  end LSN
        68    32  link: SHA-256 of the whole previous entry (start, seal, segment: zeros)
       100    16  truncated HMAC-SHA256 of the header: authenticates the header without the payload
       116     .  zstd-compressed payload, AES-256-GCM with the header as associated data (a seal has no payload)

A segment contains the zstd frames of large entries unchanged, which avoids compressing their bytes a second time. A
reader of version 1 would silently stop after the first frame, so an object with several frames has version 2.

Every payload has its own key, HMAC-SHA256(log key, header). One header encrypts one payload only: the bytes of a slot
never change, and a writer id is used for one epoch. So the nonce can be constant.

A seal is exactly `SEAL_BYTES` long and every other object is longer. Trimming uses the size to keep all seals.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import sha256
from typing import Final

import zstandard
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from threefold.kernel.crypto.keys import NONCE_BYTES, TAG_DIGITS, Hmac, Keyring, Sealer, outdated_key_file
from threefold.kernel.errors import BadInput, Damaged, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.object_keys import SEGMENT_BYTES

_HEADER: Final = struct.Struct(">4sBB2sQQQ16sIQQ32s")
_MAGIC: Final = b"3FLG"
_TAG_BYTES: Final = 16
_VERSION_OFFSET: Final = 4
_KEY_SLICE: Final = slice(6, 8)
_LOG_SLICE: Final = slice(8, 16)
_NO_KEY: Final = bytes(2)
_NONCE: Final = bytes(NONCE_BYTES)
NO_LINK: Final = bytes(32)
ZERO_LSN: Final = Lsn(0)
HEADER_BYTES: Final = _HEADER.size + _TAG_BYTES
SEAL_BYTES: Final = HEADER_BYTES
_VERSION_ONE_FRAME: Final = 1
_VERSION_FRAMES: Final = 2
_RAW_FRAME: Final = b"\x28\xb5\x2f\xfd\xa0"  # zstd's magic number; a single segment, with a size of four bytes
# The maximum size of a decompressed payload. Slot 0 can carry a tail of one or two segments besides its history.
_MAX_PAYLOAD_BYTES: Final = 8 * SEGMENT_BYTES


class ObjectKind(IntEnum):
    """What an object of the log is, as its header states. START is slot 0 of an epoch."""

    START = 1
    ENTRY = 2
    SEAL = 3
    SEGMENT = 4
    BUNDLE = 5


_ENTRY: Final = ObjectKind.ENTRY.value


@dataclass(frozen=True, slots=True)
class Header:
    """The header of every object. ``writer`` is 32 hexadecimal digits; the LSN range is half-open, [start, end)."""

    kind: ObjectKind
    epoch: int
    slot: int
    writer: str
    timeline: int = 0
    start: Lsn = ZERO_LSN
    end: Lsn = ZERO_LSN
    link: bytes = NO_LINK


@dataclass(frozen=True, slots=True)
class LogObject:
    """An entry, a seal, a segment or a bundle, in both its decoded and its stored form.

    ``payload`` is the decrypted contents, ``body`` the stored bytes, and ``digest`` the hash of ``body``, to which the
    next entry links.
    """

    header: Header
    payload: bytes
    body: bytes
    digest: bytes

    @property
    def position(self) -> tuple[int, int]:
        """Return the epoch and the slot in the object's header, as a pair that sorts in the order of the log."""
        return self.header.epoch, self.header.slot

    @property
    def is_seal(self) -> bool:
        return self.header.kind is ObjectKind.SEAL


@dataclass(frozen=True, slots=True)
class CompressedWal:
    """WAL that `Codec.compress` has already compressed."""

    compressed: bytes


def claimed_log(body: bytes) -> int:
    """Return the id of the log that an object's header names, unauthenticated. A `Codec` for that log verifies it."""
    return int.from_bytes(body[_LOG_SLICE], "big")


def raw_frame(payload: bytes) -> bytes:
    """Wrap ``payload``, at most 128 KiB, in a zstd frame without compressing it (RFC 8878, 3.1.1)."""
    size = len(payload)
    return _RAW_FRAME + size.to_bytes(4, "little") + (size << 3 | 1).to_bytes(3, "little") + payload


class Codec:
    """Encodes and decodes the objects of one log. Each thread needs its own instance (`fork`).

    It encrypts with the master key in force. Once it has decoded an object with a newer master key, it encrypts with
    that one: a host whose key file is out of date does not return to the older key.
    """

    def __init__(self, keyring: Keyring, log: int) -> None:
        """Derive the keys for headers and payloads from each master key in the keyring. ``log`` is the log's id."""
        self.log = log
        marks = [bytes.fromhex(key_id[:TAG_DIGITS]) for key_id in keyring.ids]
        self._tag_keys = {
            mark: Hmac(keyring.subkey("log header", each)) for mark, each in zip(marks, keyring.ids, strict=True)
        }
        self._payload_keys = {
            mark: Hmac(keyring.subkey("log payload", each)) for mark, each in zip(marks, keyring.ids, strict=True)
        }
        self._order = {mark: place for place, mark in enumerate(marks)}
        for keys in (self._tag_keys, self._payload_keys):
            keys[_NO_KEY] = keys[marks[0]]
        self._order[_NO_KEY] = 0
        self._mark = marks[keyring.ids.index(keyring.key_id)]
        self._compressor = zstandard.ZstdCompressor(level=1, write_content_size=True)
        self._decompressor = zstandard.ZstdDecompressor()  # reused: creating one takes longer than a small entry
        self._keyring = keyring

    def fork(self) -> Codec:
        """Return a new codec for the same log, which encrypts with the same master key, for use in another thread."""
        other = Codec(self._keyring, self.log)
        other._mark = self._mark
        return other

    def other_key(self, key_id: str) -> BadInput:
        """Return the error to raise where the log continues with a master key that is not in the keyring."""
        return outdated_key_file(key_id, self._keyring)

    def compress(self, payload: bytes) -> bytes:
        """Compress ``payload`` into one zstd frame."""
        return self._compressor.compress(payload)

    def encode(self, header: Header, payload: bytes = b"", compressed: bytes | None = None) -> LogObject:
        """Build an object of the log: compress and encrypt ``payload``, and prepend the header.

        A seal has no payload. ``compressed`` is the result of `compress` for this payload, where the caller already has
        it.
        """
        if header.kind is ObjectKind.SEAL:
            head = self._head(header)
            body = head + self._tag(head)
        else:
            if compressed is None:
                compressed = self.compress(payload)
            body = self._sealed(header, _VERSION_ONE_FRAME, compressed)
        return LogObject(header, payload, body, sha256(body).digest())

    def encode_entry(self, epoch: Header, slot: int, start: int, end: int, link: bytes, frame: bytes) -> bytes:
        """Return the stored bytes of an entry, as `encode` makes them, but in fewer steps: commits wait for this.

        ``epoch`` is a header with the entry's epoch, writer and timeline. ``link`` is the digest of the previous entry,
        and ``frame`` is the WAL [start, end) as one zstd frame.
        """
        mark = self._mark
        writer = bytes.fromhex(epoch.writer)
        head = _HEADER.pack(
            _MAGIC, _VERSION_ONE_FRAME, _ENTRY, mark, self.log,
            epoch.epoch, slot, writer, epoch.timeline, start, end, link
        )  # fmt: skip
        sealed = AESGCM(self._payload_keys[mark].digest(head)).encrypt(_NONCE, frame, head)
        return head + self._tag_keys[mark].digest(head)[:_TAG_BYTES] + sealed

    def encode_parts(self, header: Header, parts: Sequence[bytes | CompressedWal]) -> bytes:
        """Return the stored bytes of a segment or bundle whose payload is ``parts``.

        A `CompressedWal` is not compressed again.
        """
        frames = [part.compressed if isinstance(part, CompressedWal) else self.compress(part) for part in parts]
        version = _VERSION_FRAMES if len(frames) > 1 else _VERSION_ONE_FRAME
        return self._sealed(header, version, b"".join(frames))

    def _sealed(self, header: Header, version: int, compressed: bytes) -> bytes:
        """Return the stored bytes of an object: its header, the header's HMAC, and the encrypted ``compressed``."""
        head = self._head(header, version)
        return head + self._tag(head) + self._sealer(head).seal(compressed, nonce=_NONCE, header=head)

    def open(self, body: bytes) -> LogObject:
        """Authenticate, decrypt and decompress the stored bytes of an object of the log.

        Raises Damaged unless they were encoded for this log, with a master key of the keyring.
        """
        header, payload = self.open_payload(body)
        return LogObject(header, payload, body, sha256(body).digest())

    def open_payload(self, body: bytes) -> tuple[Header, bytes]:
        """Open an object as `open` does, but without computing its digest, which only the next entry's link needs."""
        header = self.open_header(body)
        if header.kind is ObjectKind.SEAL:
            if len(body) != SEAL_BYTES:
                raise Damaged("a seal has bytes after its header")
            return header, b""
        head = body[: _HEADER.size]
        compressed = self._sealer(head).open(memoryview(body)[HEADER_BYTES:], nonce=_NONCE, header=head)
        try:
            payload = self._unpack(header, head[_VERSION_OFFSET], compressed)
        except zstandard.ZstdError as error:
            raise Damaged("cannot decompress an object of the log") from error
        return header, payload

    def _unpack(self, header: Header, version: int, compressed: bytes) -> bytes:
        """Decompress an object's decrypted payload: one zstd frame, or in version 2 several. Raises Damaged."""
        if version == _VERSION_ONE_FRAME:
            return self._decompressor.decompress(compressed, max_output_size=_MAX_PAYLOAD_BYTES)
        size = min(header.end - header.start, _MAX_PAYLOAD_BYTES)
        with self._decompressor.stream_reader(compressed, read_across_frames=True) as frames:
            payload: bytes = frames.read(size)
            if len(payload) != size or frames.read(1):
                raise Damaged("the size of a segment differs from the size in its header")
        return payload

    def open_header(self, body: bytes) -> Header:
        """Authenticate and decode the header alone, from the first `HEADER_BYTES` of an object. Raises Damaged.

        If the header names a newer master key of the keyring, this codec encrypts with that key from then on.
        """
        if len(body) < HEADER_BYTES:
            raise Damaged(f"an object of the log has {len(body)} bytes, less than a header")
        head = body[: _HEADER.size]
        if not self._is_authentic(head, body[_HEADER.size : HEADER_BYTES]):
            raise Damaged("the header of an object of the log is damaged")
        magic, version, kind, mark, log, epoch, slot, writer, timeline, start, end, link = _HEADER.unpack(head)
        is_known_version = version == _VERSION_ONE_FRAME or (version == _VERSION_FRAMES and kind == ObjectKind.SEGMENT)
        if magic != _MAGIC or not is_known_version:
            raise Damaged(f"an object of the log has the unknown format version {version}")
        if log != self.log:
            raise Damaged(f"an object belongs to the log of another database system, {log}, not {self.log}")
        if self._order[mark] > self._order[self._mark]:
            self._mark = mark
        return Header(
            kind=ObjectKind(kind),
            epoch=epoch,
            slot=slot,
            writer=writer.hex(),
            timeline=timeline,
            start=Lsn(start),
            end=Lsn(end),
            link=link,
        )

    def _is_authentic(self, head: bytes, tag: bytes) -> bool:
        """Decide whether ``tag`` is the valid HMAC of the header ``head``.

        Raises UnknownMasterKey if the header is plausible but names a master key that is not in the keyring.
        """
        if head[_KEY_SLICE] in self._tag_keys:
            return hmac.compare_digest(self._tag(head), tag)
        before = head[: _KEY_SLICE.start]
        after = head[_KEY_SLICE.stop :]
        key_field_damaged = any(hmac.compare_digest(self._tag(before + mark + after), tag) for mark in self._tag_keys)
        if key_field_damaged or not head.startswith(_MAGIC):
            return False
        raise UnknownMasterKey(f"{head[_KEY_SLICE].hex()}...")

    def _head(self, header: Header, version: int = _VERSION_ONE_FRAME) -> bytes:
        """Return the bytes of a header, without its HMAC, with this codec's log and current master key."""
        return _HEADER.pack(
            _MAGIC,
            version,
            header.kind,
            self._mark,
            self.log,
            header.epoch,
            header.slot,
            bytes.fromhex(header.writer),
            header.timeline,
            header.start,
            header.end,
            header.link,
        )

    def _tag(self, head: bytes) -> bytes:
        """Return the truncated HMAC that authenticates a header, under the master key that the header names."""
        return self._tag_keys[head[_KEY_SLICE]].digest(head)[:_TAG_BYTES]

    def _sealer(self, head: bytes) -> Sealer:
        """Return the cipher for the one payload that belongs to this header. Its key is derived from the header."""
        return Sealer(self._payload_keys[head[_KEY_SLICE]].digest(head))
