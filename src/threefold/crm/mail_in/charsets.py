"""Decodes the text of a message, also if its character set is missing, unknown or wrong. Pure."""

from __future__ import annotations

import binascii
import codecs
import re
from typing import Final

# Mail programs use the name on the left for text in the larger set on the right.
_SUPERSETS: Final = {
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "euc_kr": "cp949",
    "shift_jis": "cp932",
    "tis-620": "cp874",
    "iso2022_jp": "iso2022_jp_ext",
}
_ALIASES: Final = {"windows-874": "cp874", "windows-31j": "cp932", "iso-8859-8-i": "iso8859-8"}
# Codecs of Python that are not character sets.
_NOT_CHARSETS: Final = frozenset({"idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined", "charmap"})
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_SAMPLE_SIZE: Final = 20_000
_GUESSED: Final = ["cp1251", "koi8_r", "cp1253", "cp1255", "cp1256", "cp932", "euc_jp", "gb18030", "big5", "cp949"]
_LINE_END: Final = re.compile(r"\r\n?|[\x0b\x0c\x85\u2028\u2029]")
# Control characters, and the characters that reverse the direction of the text after them.
_INVISIBLE: Final = re.compile(r"[\x00-\x08\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ufeff]")
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
_ENCODED_WORD: Final = re.compile(rb"=\?([^?\s]{1,60})\?([bq])\?([^?]*)\?=", re.IGNORECASE)


def decode(data: bytes, label: str = "") -> str:
    """The text of ``data``. Valid UTF-8 wins over the label, because other text is almost never valid UTF-8."""
    for mark, name in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return data.decode(name, "replace")
    codec = _codec(label)
    if data.isascii() and b"\x1b$B" in data:
        codec = "iso2022_jp_ext"
    is_wide = codec.startswith(("utf-16", "utf-32"))
    for name in (codec, "utf-8") if data.isascii() or is_wide else ("utf-8", codec):
        try:
            return data.decode(name)
        except (ValueError, LookupError):
            continue
    return _damaged_or_guessed(data, codec)


def clean(text: str) -> str:
    """Text that PostgreSQL can store and a page can show, with one kind of line end."""
    return _SURROGATE.sub("\ufffd", _INVISIBLE.sub("", _LINE_END.sub("\n", text)))


def header_text(value: str, label: str = "") -> str:
    """One line of text from a header, with its encoded words (RFC 2047). ``label``: the character set of raw bytes."""
    data = value.encode("latin-1", "surrogateescape")
    runs: list[tuple[str | None, bytes]] = []
    end = 0
    for word in _ENCODED_WORD.finditer(data):
        between, end = data[end : word.start()], word.end()
        if between.strip():
            runs.append((None, between))
        charset, content = word[1].decode("latin-1").partition("*")[0].lower(), _word_content(word)
        if runs and runs[-1][0] == charset:  # a character can be split between two words
            content = runs.pop()[1] + content
        runs.append((charset, content))
    runs.append((None, data[end:]))
    fallback = "" if _codec(label).startswith("utf") else label
    return " ".join(clean("".join(decode(content, charset or fallback) for charset, content in runs)).split())


def _word_content(word: re.Match[bytes]) -> bytes:
    if word[2].lower() == b"q":
        return binascii.a2b_qp(word[3], header=True)
    try:
        return binascii.a2b_base64(word[3] + b"==")
    except binascii.Error:
        return word[0]


def _codec(label: str) -> str:
    name = label.strip(" \"'").lower().removeprefix("x-")
    try:
        name = codecs.lookup(_ALIASES.get(name, name)).name
        b"a".decode(name, "replace")  # raises for codecs such as zlib
    except (LookupError, ValueError):
        return "utf-8"
    return "utf-8" if name in _NOT_CHARSETS or name == "ascii" else _SUPERSETS.get(name, name)


def _damaged_or_guessed(data: bytes, codec: str) -> str:
    """Decode with the labelled character set if only a few bytes are invalid, and otherwise with a guessed one."""
    sample = data[:_SAMPLE_SIZE].decode(codec, "replace")
    invalid = sample.count("\ufffd")
    if sum(not each.isascii() for each in sample) >= 4 * invalid:
        return data.decode(codec, "replace")
    return data.decode(_guess(data[:_SAMPLE_SIZE]), "replace")


def _guess(sample: bytes) -> str:
    """In western languages most accented letters stand alone. Other scripts have long runs of bytes above 127."""
    runs = re.findall(rb"[\x80-\xff]+", sample)
    if sum(map(len, runs)) < 2 * len(runs) + 2:
        return "cp1252"
    from charset_normalizer import from_bytes  # noqa: PLC0415 - slow to import, and rarely needed

    best = from_bytes(sample, cp_isolation=_GUESSED).best()
    return best.encoding if best else "cp1252"
