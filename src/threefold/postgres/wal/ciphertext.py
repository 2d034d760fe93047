"""Decides from two versions of a row whether it was encrypted. Pure.

The types of the columns are unknown, so only the bytes in which the versions differ are examined. A row was encrypted
if it has gained ciphertext, has lost readable text, and has gained little other text. So neither a token that replaces
a token, nor a hash in a column that was empty, counts.
"""

from __future__ import annotations

import re
from collections import Counter
from os.path import commonprefix
from typing import Final

_WIDE: Final = rb"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}"  # a character of UTF-8 beyond ASCII
# A short text is too likely by chance, unless the byte with its length precedes it (varatt.h).
_SHORT_ASCII: Final = rb"\x09\w{3}|\x0b[ -~]{4}|\x0d[ -~]{5}|\x0f[ -~]{6}"
_SHORT_TEXT: Final = rb"%b|[\x0d-\x1b][ \w]*(?:%b)(?:[ \w]|%b)+" % (_SHORT_ASCII, _WIDE, _WIDE)
_TEXT: Final = re.compile(rb"(?:[\t\n\r -~]|%b){7,}|%b" % (_WIDE, _SHORT_TEXT))
_ENCODED: Final = re.compile(rb"[A-Za-z0-9+/]{22,}")  # 16 bytes as base64
_HEX: Final = re.compile(rb"[0-9A-Fa-f]{30}")
_CHANGE_OF_CLASS: Final = re.compile(rb"[a-z][A-Z0-9]|[0-9][A-Za-z]")  # frequent in random text, rare in words
_ASCII: Final = bytes(range(128))
_MIN_COMMON_BYTES: Final = 12
_MIN_CIPHER_BYTES: Final = 16
_MIN_NEW_BYTE_VALUES: Final = 20  # more than a uuid has


def was_encrypted(old: bytes, new: bytes) -> bool:
    """Decide whether ciphertext in the row data ``new`` has replaced readable text of ``old``."""
    if all(run in old for run in _ENCODED.findall(new)) and not _random_bytes(old, new):
        return False
    start = len(commonprefix([old, new]))  # noqa: RUF071 - no paths
    end = len(commonprefix([old[start:][::-1], new[start:][::-1]]))  # noqa: RUF071
    old, new = _differences(old[start : len(old) - end], new[start : len(new) - end])
    (old_texts, old_encoded), (new_texts, new_encoded) = _texts(old), _texts(new)
    random = _random_bytes(_TEXT.sub(b"", old), _TEXT.sub(b"", new))
    lost = sum(len(text) for text in old_texts if text not in new)
    gained = sum(len(text) for text in new_texts if text not in old) - random // 4  # random bytes form texts too
    return (random > 0 or new_encoded >= old_encoded + _MIN_CIPHER_BYTES) and lost > 3 * max(gained, 0)


def _random_bytes(old: bytes, new: bytes) -> int:
    """Estimate the random bytes that ``new`` has gained. Unlike in compressed text, half of them are beyond ASCII."""
    high = len(new.translate(None, _ASCII)) - len(old.translate(None, _ASCII))
    is_half = high > 0 and 3 * high + _MIN_CIPHER_BYTES >= len(new) - len(old)
    return 2 * high if is_half and len(set(new)) >= len(set(old)) + _MIN_NEW_BYTE_VALUES else 0


def _differences(old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Return both versions with a zero in place of each longer passage that they have in common."""
    passages = [
        [row[at : at + _MIN_COMMON_BYTES] for at in range(len(row) - _MIN_COMMON_BYTES + 1)] for row in (old, new)
    ]
    counts = [Counter(each) for each in passages]

    def rest(row: bytes, side: int) -> bytes:
        ours, theirs = counts[side], counts[1 - side]
        common = [at for at, each in enumerate(passages[side]) if theirs.get(each, 0) >= ours[each]]
        starts = [0, *(at + _MIN_COMMON_BYTES for at in common)]
        return b"\0".join(row[at:end] for at, end in zip(starts, [*common, len(row)], strict=True) if at < end)

    return rest(old, 0), rest(new, 1)


def _looks_random(run: bytes) -> bool:
    return bool(_HEX.search(run)) or 10 * len(_CHANGE_OF_CLASS.findall(run)) >= len(run)


def _texts(data: bytes) -> tuple[list[bytes], int]:
    """Return the readable texts, and the length of those of which a third is random bytes as hex or base64.

    The rest of such a text may be a prefix or an armour.
    """
    readable, encoded = [], 0
    for text in _TEXT.findall(data):
        runs = filter(_looks_random, _ENCODED.findall(text))
        if 3 * sum(map(len, runs)) >= len(text):
            encoded += len(text)
        else:
            readable.append(text)
    return readable, encoded
