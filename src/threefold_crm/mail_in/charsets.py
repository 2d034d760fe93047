"""Decodes the text of a message as browsers do (WHATWG), also if its character set is missing or wrong. Pure."""

from __future__ import annotations

import binascii
import codecs
import re
from contextlib import suppress
from functools import lru_cache
from typing import Final

import webencodings

_JIS: Final = "iso2022_jp_ext"
# Mail programs use the name on the left for text in the larger set on the right.
_SUPERSETS: Final = {"gbk": "gb18030", "iso2022_jp": _JIS, "ascii": "utf-8"}
# Code pages of Windows that Python knows by another name.
_CODE_PAGES: Final = {20127: "ascii", 20866: "koi8-r", 21866: "koi8-u", 51932: "euc-jp", 51949: "euc-kr", 54936: "gbk",
                      **dict.fromkeys((50220, 50221, 50222), _JIS),
                      **{28590 + part: f"iso-8859-{part}" for part in range(1, 16)}}  # fmt: skip
# Where the tables of browsers differ from Python's.
_DIFFERENT: Final = {
    **dict.fromkeys((_JIS, "euc_jp"), str.maketrans("\u301c\u2016\u2212¢£¬", "\uff5e\u2225\uff0d\uffe0\uffe1\uffe2")),
    "big5hkscs": str.maketrans("•､‾\u223c♁☉¥¢£", "‧﹑¯\uff5e⊕⊙￥￠￡"),
    "koi8-u": str.maketrans("╝╬", "ўЎ"),
}
_ERRORS: Final = "threefold-mail"
_META_CHARSET: Final = re.compile(rb"<meta[^<>]{0,200}charset=[\"']?([\w-]{1,40})", re.IGNORECASE)
_JIS_ESCAPE: Final = re.compile(rb"\x1b(?:\$[B@]|\(I)")
_SHIFTED: Final = re.compile(r"\x1b\$[()*+]?[@-Z][^\x0f\x1b\n]*|\x0e[^\x0f\n]*")  # text of ISO 2022 that stayed encoded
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
    return read(data, label)[0]


def read(data: bytes, label: str) -> tuple[str, bool]:
    """The text, with U+FFFD for what cannot be read, and whether its character set is a guess.

    Valid UTF-8 wins over the label, because other text is almost never valid UTF-8.
    """
    for mark, name in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return data.decode(name, "replace"), False
    codec = _codec(label)
    if not codec.startswith(("utf-16", "utf-32")):
        if not data.isascii():
            with suppress(ValueError):
                return data.decode(), False
        if _JIS_ESCAPE.search(data):
            return as_labelled(data, codec if codec.startswith("iso2022_jp") else _JIS), False
    text = as_labelled(data, codec)
    invalid = text.count("\ufffd")
    if not invalid or data.isascii() or len(text) - len(text.encode("ascii", "ignore")) >= 4 * invalid:
        return text, False
    return as_labelled(data, _guess(data[:_SAMPLE_SIZE])), True


def as_labelled(data: bytes, label: str) -> str:
    codec = _codec(label)
    if codec == _JIS:  # Windows shifts to katakana with control characters
        data = data.replace(b"\x0e", b"\x1b(I").replace(b"\x0f", b"\x1b(B")
    text = data.decode(codec, _ERRORS if codec in (_JIS, "euc_jp", "big5hkscs", "gb18030") else "replace")
    text = text.translate(_DIFFERENT[codec]) if codec in _DIFFERENT else text
    return _SHIFTED.sub("\ufffd", text) if "\x1b$" in text else text


def of_html(html: bytes) -> str:
    """The label in a document. One that can be found as ASCII is wrong if it names UTF-16."""
    label = found[1].decode() if (found := _META_CHARSET.search(html, 0, 4096)) else ""
    return "" if _codec(label).startswith("utf-16") else label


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


@lru_cache(maxsize=256)
def _codec(label: str) -> str:
    """Python's codec for a label of browsers, Windows or Python; UTF-8 for an unknown one."""
    name = label.strip(" \"'").lower()
    if page := re.fullmatch(r"(?:x-)?(?:cp|ms|win|windows)[-_]?(\d{3,5})", name):
        name = _CODE_PAGES.get(int(page[1]), f"cp{page[1]}")
    try:
        known = codecs.lookup(name.removeprefix("x-")).name
        b"a".decode(known, "replace")  # raises for codecs such as zlib
    except (LookupError, ValueError):
        known = "utf-8"
    web = webencodings.lookup(clean(name)) or webencodings.lookup(known.replace("_", "-"))
    if web and known != "ascii" and web.name not in ("replacement", "x-user-defined"):
        known = web.codec_info.name
    return "utf-8" if known in _NOT_CHARSETS else _SUPERSETS.get(known, known)


def _extension(error: UnicodeError) -> tuple[str, int]:
    """A character that Windows adds to a standard set, such as a circled digit or the euro sign."""
    if not isinstance(error, UnicodeDecodeError):
        raise error
    codec, pair = error.encoding, error.object[error.start : error.start + 2]
    if codec == "gb18030" and pair[0] == 0x80:
        return "€", error.start + 1
    if codec == _JIS and 0xA1 <= pair[0] <= 0xDF and b"\x1b" in error.object[:_SAMPLE_SIZE]:
        return pair[:1].decode("cp932"), error.start + 1
    first = 0x21 if codec == _JIS else 0xA1
    is_pair = len(pair) == 2 and all(first <= each < first + 94 for each in pair)
    with suppress(ValueError):
        if codec == "big5hkscs" and pair[0] < 0xA4:  # the symbols
            return pair.decode("cp950"), error.start + len(pair)
        if is_pair and codec in (_JIS, "euc_jp"):  # the same place in the table of Shift_JIS
            row, cell = divmod((pair[0] - first) * 94 + pair[1] - first, 188)
            shifted = bytes([row + (0x81 if row < 0x1F else 0xC1), cell + (0x40 if cell < 0x3F else 0x41)])
            return shifted.decode("cp932"), error.start + 2
    return "\ufffd", error.start + 2 if is_pair else error.end


codecs.register_error(_ERRORS, _extension)


def _guess(sample: bytes) -> str:
    """Guess the character set of a text from its bytes.

    In western languages most accented letters stand alone. Other scripts have long runs of bytes above 127.
    """
    runs = re.findall(rb"[\x80-\xff]+", sample)
    if sum(map(len, runs)) < 2 * len(runs) + 2:
        return "cp1252"
    from charset_normalizer import from_bytes  # noqa: PLC0415 - slow to import, and rarely needed

    best = from_bytes(sample, cp_isolation=_GUESSED).best()
    return best.encoding if best else "cp1252"
