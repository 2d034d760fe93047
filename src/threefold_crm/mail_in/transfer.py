"""Removes transfer encodings, and says when that is not possible. Pure.

The standard library returns the encoded bytes of a damaged part, and drops base64 that follows padding.
"""

from __future__ import annotations

import binascii
import re
import string
from typing import Final

UUENCODED_FILE: Final = re.compile(
    rb"^begin [0-7]{3,4} ([^\r\n]{1,200})\r?\n((?>[ -`]{0,90}+\r?\n)++)end\b", re.MULTILINE
)
_UNENCODED: Final = re.compile(r"$|[78]bit|binary|none|plain|text|utf8|iso8859|usascii")
_NOT_BASE64: Final = bytes(set(range(256)) - set(f"{string.ascii_letters}{string.digits}+/=".encode()))
# Some servers append a footer without regard to the encoding.
_FOOTER: Final = re.compile(rb"\n(?:--|__|\*\*|\r?\n\S{1,30} \S)")
_BASE64_LINE: Final = re.compile(rb"^[A-Za-z0-9][A-Za-z0-9+/]{19,}+\r?$", re.MULTILINE)
_SHORT_LAST_LINE: Final = re.compile(rb".*\n(?>[A-Za-z0-9+/=]{4})++\s*")
_UU_BEGIN: Final = re.compile(rb"^begin .*", re.MULTILINE)


def decode(data: bytes, encoding: str) -> bytes:
    """Remove a transfer encoding, such as base64, from the data of a part.

    Raises ValueError if the encoding is unknown or the data does not fit it.
    """
    name = re.sub(r"[\W_]", "", encoding.lower()).removeprefix("x")
    if name.startswith("base64"):
        return _base64(_without_footer(data))
    if name.startswith("quot"):
        return binascii.a2b_qp(re.sub(rb"=[ \t]++(?=\r?\n)", b"=", data))
    if name.startswith("uu"):
        return uudecode(_UU_BEGIN.split(data, 1)[-1].partition(b"\nend")[0])
    if _UNENCODED.match(name) or data.count(b" ") > len(data) / 10:  # words with a misspelled label
        return data
    raise ValueError("unknown transfer encoding")


def uudecode(lines: bytes) -> bytes:
    """The first character of a line gives its length. Some programs add a checksum after that length."""
    return b"".join(
        binascii.a2b_uu(line[: 1 + ((line[0] - 32) % 64 * 4 + 2) // 3]) for line in lines.splitlines() if line
    )


def _without_footer(data: bytes) -> bytes:
    """Words after a greeting are no footer, and neither is more base64 after a damaged line."""
    body, *footer = _FOOTER.split(data, 1)
    if not footer or body.rstrip().endswith(b"="):  # padding ends the data
        return body
    lines = body.split()
    is_cut = _SHORT_LAST_LINE.fullmatch(footer[0]) and lines and len(lines[-1]) >= len(lines[0])
    if is_cut or _BASE64_LINE.search(footer[0]) or not _BASE64_LINE.search(body):
        raise ValueError("not base64")
    return body


def _base64(data: bytes) -> bytes:
    digits = data.translate(None, _NOT_BASE64)
    if sum(len(line.strip()) for line in data.splitlines()) > 1.05 * len(digits):
        raise ValueError("not base64")
    decoded = bytearray()
    for piece in re.finditer(rb"[^=]+", digits):
        decoded += binascii.a2b_base64(piece[0] + b"==")
    return bytes(decoded)
