"""Decides from their content whether a file's new version can be the ciphertext of its earlier one. Pure.

Ransomware leaves a file without its type, or random where it was not. Compressed data is random too, but begins with
the signature of its format. So an update that recompresses a file gives a good version, and so does any ordinary edit.
A file that was random before, such as one that the application encrypts, shows nothing: that outcome is *unclear*.

Only a file's first chunk is looked at.
"""

from __future__ import annotations

import base64
import codecs
import re
import zlib
from enum import StrEnum
from typing import Final, NamedTuple

import puremagic

_TEXT: Final = b"UTF-8"
_OTHER_TEXT: Final = b"8-bit"
_ZLIB: Final = b"zlib"
_ZIP: Final = b"PK\x03\x04"
_ZIP_FLAGS_AT: Final = 6  # the lowest bit marks an encrypted member (APPNOTE.TXT, 4.4.4)
_MAY_HAVE_PASSWORD: Final = (b"7z", b"Rar!")  # archives whose start does not say so
_BASE64: Final = re.compile(rb"[A-Za-z0-9+/\r\n]{64,}={0,2}\s*")
_HEX: Final = re.compile(rb"[0-9A-Fa-f]+")
_PRINTABLE: Final = bytes([*b"\t\n\r", *range(0x20, 0x7F)])
_IN_TEXT: Final = bytes([*b"\a\b\t\n\v\f\r\x1a\x1b", *range(0x20, 0x100)])
_MIN_OTHER_TEXT_BYTES: Final = 128  # fewer random bytes can lack a control character by chance
_MIN_SIGNATURE_BYTES: Final = 3  # a shorter one matches random bytes too often
_MAX_SIGNATURE_OFFSET: Final = 8  # a later one survives the encryption of a file's start
_START_BYTES: Final = 16  # a block of AES

_SAMPLE_BYTES: Final = 64 * 1024
_BLOCK_BYTES: Final = 512
_MIN_BLOCK_BYTES: Final = 32
_MIN_SHARE_OF_VALUES: Final = 0.85  # of the distinct byte values that a random block has on average
_MORE_RANDOM: Final = 0.25  # of the blocks

MAX_TRAILER_BYTES: Final = 4096  # what a cipher adds to a file: padding, and the file's wrapped key


class Outcome(StrEnum):
    """What the content says about a new version. The values are in JSON."""

    GOOD = "good"
    DAMAGED = "damaged"
    UNCLEAR = "unclear"


class FileContent(NamedTuple):
    """What a version of a file looks like.

    ``type`` identifies its format, and is empty if it has none that is known. ``random_share`` is the share of its
    first blocks that look random, and ``checksums`` has one for each whole block among them.
    """

    size: int
    type: bytes = b""
    start: bytes = b""
    random_share: float = 0.0
    checksums: bytes = b""

    @property
    def is_opaque(self) -> bool:
        """Tell whether the file has no type, or one that can hide ciphertext."""
        return not self.type or self.type.startswith(_MAY_HAVE_PASSWORD)


def content_of(first_chunk: bytes, size: int) -> FileContent:
    """Describe a file of ``size`` bytes by its first chunk."""
    if not first_chunk:
        return FileContent(size)
    sample = first_chunk[:_SAMPLE_BYTES]
    untyped = FileContent(size, b"", first_chunk[:_START_BYTES], checksums=_checksums(sample))
    signatures = _signatures(first_chunk)
    if _declares_encryption(first_chunk, signatures) or _is_encoded_ciphertext(sample):
        return untyped._replace(random_share=1.0)
    shortest = min((each.byte_match for each in signatures), key=len, default=b"")
    text = _type_of_text(first_chunk)
    if text == _TEXT or (text and not shortest):
        return untyped._replace(type=text)
    if not shortest and _is_zlib(first_chunk):
        shortest = _ZLIB
    return untyped._replace(type=shortest, random_share=_random_share(sample))


def fits_ciphertext(before: int, after: int) -> bool:
    """Decide whether a cipher can have made a file of the size ``after`` from one of the size ``before``."""
    return before <= after <= before + MAX_TRAILER_BYTES


def outcome_of(before: FileContent, after: FileContent) -> Outcome:
    """Judge the version ``after``, which has replaced ``before``."""
    if not before.size or _is_continued(before, after):
        return Outcome.GOOD
    if not after.size:
        return Outcome.UNCLEAR  # as after the rotation of a log
    if after.type:
        return _outcome_with_type(before, after)
    fits = fits_ciphertext(before.size, after.size)
    if before.type:
        is_scrambled = after.random_share or (fits and _has_scrambled_start(after))
        return Outcome.DAMAGED if is_scrambled else Outcome.UNCLEAR
    if _has_become_random(before, after):
        return Outcome.DAMAGED if fits or not before.random_share else Outcome.UNCLEAR
    if after.start == before.start:
        return Outcome.UNCLEAR if after.random_share and after.size == before.size else Outcome.GOOD
    return Outcome.UNCLEAR if fits or after.random_share else Outcome.GOOD


def _outcome_with_type(before: FileContent, after: FileContent) -> Outcome:
    """Judge a version that has a type. Some ransomware keeps a file's header, and some writes text."""
    if not before.type:
        return Outcome.GOOD
    fits = fits_ciphertext(before.size, after.size)
    if after.type != before.type:
        has_become_text = after.type == _TEXT and before.type != _OTHER_TEXT
        return Outcome.UNCLEAR if fits or has_become_text or after.is_opaque else Outcome.GOOD
    if fits and _has_become_random(before, after):
        return Outcome.DAMAGED
    has_unchecked_start = after.type == _OTHER_TEXT and after.start != before.start  # a few random bytes can pass as it
    return Outcome.UNCLEAR if fits and (after.random_share or has_unchecked_start) else Outcome.GOOD


def _has_scrambled_start(content: FileContent) -> bool:
    """Decide whether a file begins with zeros, or with random bytes that may be too few to fill a block.

    A text in another encoding does not: most of its bytes are printable, or repeat.
    """
    start = content.start
    is_varied = 4 * len(set(start)) >= 3 * len(start)
    is_binary = 5 * len(start.translate(None, _PRINTABLE)) >= len(start)
    return (is_varied and is_binary) or not any(start)


def _has_become_random(before: FileContent, after: FileContent) -> bool:
    return after.random_share - before.random_share >= _MORE_RANDOM


def _is_continued(before: FileContent, after: FileContent) -> bool:
    """Decide whether ``after`` only continues ``before``, as when an upload was stored while it was written."""
    return after.size > before.size and bool(before.checksums) and after.checksums.startswith(before.checksums)


def _checksums(sample: bytes) -> bytes:
    ends = range(_BLOCK_BYTES, len(sample) + 1, _BLOCK_BYTES)
    return b"".join(zlib.crc32(sample[end - _BLOCK_BYTES : end]).to_bytes(4)[:2] for end in ends)


def _signatures(data: bytes) -> list[puremagic.PureMagicWithConfidence]:
    """Return the known formats whose signature ``data`` begins with."""
    try:
        matches = puremagic.magic_string(data)
    except puremagic.PureError:
        return []
    at_start = [each for each in matches if 0 <= each.offset <= _MAX_SIGNATURE_OFFSET]
    return [each for each in at_start if len(each.byte_match) >= _MIN_SIGNATURE_BYTES and any(each.byte_match)]


def _declares_encryption(data: bytes, signatures: list[puremagic.PureMagicWithConfidence]) -> bool:
    """Decide whether the format says that the content is encrypted, as that of a ZIP file with a password does."""
    if data.startswith(_ZIP):
        return bool(int.from_bytes(data[_ZIP_FLAGS_AT : _ZIP_FLAGS_AT + 1]) & 1)
    return any(each.mime_type == "application/pgp-encrypted" for each in signatures)


def _is_encoded_ciphertext(sample: bytes) -> bool:
    """Decide whether a file is nothing but the base64 or the hex of random bytes without a type."""
    if not _BASE64.fullmatch(sample):
        return False
    text = sample.translate(None, b"= \t\r\n\v\f")
    text = text[: len(text) - len(text) % 4]
    decoded = bytes.fromhex(text.decode()) if _HEX.fullmatch(text) else base64.b64decode(text)
    return _random_share(decoded) > 1 - _MORE_RANDOM and not _signatures(decoded)


def _type_of_text(data: bytes) -> bytes:
    """Return the type of a text, or b"" if ``data`` is none."""
    if data.translate(None, _IN_TEXT):
        return b""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(data)  # the chunk can end within a character
    except UnicodeDecodeError:
        return _OTHER_TEXT if len(data) >= _MIN_OTHER_TEXT_BYTES else b""
    return _TEXT


def _is_zlib(data: bytes) -> bool:
    """Decide whether ``data`` begins a zlib stream, whose signature is too short to tell."""
    stream = zlib.decompressobj()
    try:
        plain = stream.decompress(data, _SAMPLE_BYTES)
    except zlib.error:
        return False
    return stream.eof or len(plain) == _SAMPLE_BYTES


def _random_share(sample: bytes) -> float:
    """Return the share of the blocks that have about as many distinct byte values as random ones."""
    blocks = [sample[at : at + _BLOCK_BYTES] for at in range(0, len(sample) - _MIN_BLOCK_BYTES + 1, _BLOCK_BYTES)]
    if not blocks:
        return 0.0
    return sum(map(_is_random, blocks)) / len(blocks)


def _is_random(block: bytes) -> bool:
    expected = 256 * (1 - (255 / 256) ** len(block))
    return len(set(block)) >= _MIN_SHARE_OF_VALUES * expected
