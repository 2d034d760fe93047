"""Reads text files that users write: settings, price tables, secrets, passphrases, shares.

Editors save text in several encodings. This module accepts UTF-8 and UTF-16, with or without a byte order mark, and all
line endings. It rejects other encodings, and reports the line: a wrong guess could silently change a password.
"""

from __future__ import annotations

import codecs
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.errors import BadInput

MAX_BYTES: Final = 2**20
# The byte order mark of UTF-32 starts with that of UTF-16, so UTF-32 comes first.
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_SAVE_AS_UTF8: Final = "save it as UTF-8"
_ZERO_WIDTH: Final = dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u200e\u200f\u2060\ufeff"))
_BLANKS: Final = dict.fromkeys(
    map(ord, "\u00a0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a"), " "
)
_BLANKS[0x202F] = _BLANKS[0x205F] = _BLANKS[0x3000] = " "


class FileMissing(BadInput):
    """The file does not exist."""


def read_text(path: Path, *, hint: str = "") -> str:
    """Read a text file. Line endings become newlines. Raises BadInput, and FileMissing if the path does not exist."""
    try:
        with path.open("rb") as file:
            data = read_limited(file, path)
    except OSError as error:
        raise cannot_read(path, error, hint) from None
    return decode(data, str(path))


def read_limited(file: BinaryIO, path: Path) -> bytes:
    """Read a whole open file. Raises BadInput if it is larger than `MAX_BYTES`, and OSError if reading fails."""
    data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise BadInput(
            f"{path} is larger than {MAX_BYTES // 2**20} MiB", hint="check the path: this is probably another file"
        )
    return data


def bytes_to_compare(path: Path) -> bytes:
    """Read as much of a file as shows a change that matters to `read_text`. An unreadable file is empty."""
    with suppress(OSError), path.open("rb") as file:
        return file.read(MAX_BYTES + 1)
    return b""


def cannot_read(path: Path, error: OSError, hint: str = "") -> BadInput:
    """Build the user's error for a file that cannot be opened or read, with a hint for the cause."""
    message = f"cannot read {path}: {(error.strerror or 'unknown reason').lower()}"
    if isinstance(error, FileNotFoundError):
        return FileMissing(message, hint=invisible_hint(str(path)) or hint)
    if isinstance(error, PermissionError):
        return BadInput(message, hint=f"run the command as a user who may read it: ls -l {path}")
    return BadInput(message, hint=hint)


def decode(data: bytes, name: str) -> str:
    """Decode the bytes of a text file. Line endings become newlines. ``name`` is used in error messages.

    Raises BadInput for other encodings. The message has the line number, and never the text.
    """
    encoding = next(
        (encoding for mark, encoding in _BYTE_ORDER_MARKS if data.startswith(mark)), None
    ) or _guess_encoding(data)
    if encoding is None:
        raise BadInput(f"{name} is not a text file", hint="check the path: this is probably another file")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = len(_normalize_newlines(data[: error.start].decode(encoding, errors="replace")).split("\n"))
        if encoding == "utf-8":
            raise BadInput(f"{name}: line {line} is not UTF-8", hint=_SAVE_AS_UTF8) from None
        raise BadInput(f"{name}: line {line} is damaged UTF-16 or UTF-32", hint=_SAVE_AS_UTF8) from None
    return _normalize_newlines(text).lstrip("\ufeff")


def pem_text(data: bytes, name: str) -> str:
    """Decode a PEM file to ASCII, and drop other characters, such as those in comments. Raises BadInput."""
    text = decode(data, name) if b"\0" in data else data.decode(errors="ignore")
    return plain_blanks(text).encode("ascii", errors="ignore").decode()


def plain_blanks(text: str) -> str:
    """Remove zero-width characters, and replace each special space by a normal one."""
    return text.translate(_ZERO_WIDTH).translate(_BLANKS)


def invisible_hint(name: str) -> str:
    """Return a hint if a name that was not found contains an invisible character, and otherwise ""."""
    found = next((each for each in name if plain_blanks(each) != each or each == "\r"), None)
    return f"the name contains an invisible character (U+{ord(found):04X}): type it by hand" if found else ""


def stripped(text: str) -> str:
    """Remove white space and invisible characters at both ends."""
    before = None
    while before != text:
        before, text = text, text.strip().strip("".join(map(chr, _ZERO_WIDTH)))
    return text


def _guess_encoding(data: bytes) -> str | None:
    """Guess whether bytes without a byte order mark are UTF-8 or UTF-16. Returns None if they are no text.

    In UTF-16, every second byte of Latin text is zero.
    """
    zeros = data.count(0)
    if not zeros:
        return "utf-8"
    second = data[1::2].count(0)
    if zeros * 5 < len(data) or min(second, zeros - second) * 10 > zeros:
        return None
    return "utf-16-le" if second * 2 > zeros else "utf-16-be"


def _normalize_newlines(text: str) -> str:
    """Replace the line endings CR LF and CR by LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")
