"""Reads winmail.dat, in which Outlook packs the text and the files of a message (MS-OXTNEF). Pure.

An RTF body is converted to plain text, in linear time.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

import compressed_rtf

from threefold_crm.mail_in import charsets, html_text
from threefold_crm.mail_in.mime import Budget, TooComplex

_TOKEN: Final = re.compile(rb"\\([a-zA-Z]+)(-?\d{1,9})? ?|\\'([0-9a-fA-F]{2})|\\(.)|([{}])|([^\\{}\r\n]+)", re.DOTALL)
_FONT: Final = re.compile(rb"\\f(\d{1,9})[^;{}]{0,60}?\\fcharset(\d{1,3})")
_LINK: Final = re.compile(rb'\{\\\*\\fldinst ?\{ ?HYPERLINK "?(https?:[^"{} ]++)"? ?\}\}')
_HIDDEN: Final = frozenset({b"*", b"fonttbl", b"colortbl", b"stylesheet", b"info", b"pict", b"fldinst"})
_CODE_PAGES: Final = {0: 1252, 128: 932, 129: 949, 134: 936, 136: 950, 161: 1253, 162: 1254, 163: 1258, 177: 1255,
                      178: 1256, 186: 1257, 204: 1251, 222: 874, 238: 1250}  # fmt: skip
_CHARACTERS: Final = {b"par": "\n", b"line": "\n", b"row": "\n", b"\n": "\n", b"\r": "\n", b"tab": "\t", b"cell": "\t",
                      b"~": " ", b"_": "-", b"endash": "\u2013", b"emdash": "—", b"bullet": "•", b"lquote": "\u2018",
                      b"rquote": "\u2019", b"ldblquote": "“", b"rdblquote": "”"}  # fmt: skip
_RTF_UNICODE: Final = "utf-16le"

SIGNATURE: Final = b"\x78\x9f\x3e\x22"
# Properties of MAPI.
_CLASS, _TEXT, _RTF, _HTML, _HTML_CODE_PAGE = 0x001A, 0x1000, 0x1009, 0x1013, 0x3FDE
_DATA, _MEDIA_TYPE, _LONG_NAME, _SHORT_NAME, _DISPLAY_NAME = 0x3701, 0x370E, 0x3707, 0x3704, 0x3001
_FIRST_NAMED: Final = 0x8000
# Their types.
_OBJECT, _STRING, _UNICODE, _BINARY, _MULTIPLE = 0x0D, 0x1E, 0x1F, 0x102, 0x1000
_SIZES: Final = {**dict.fromkeys((1, 2, 3, 4, 10, 11), 4), **dict.fromkeys((5, 6, 7, 0x14, 0x40), 8), 0x48: 16}
# Attributes of TNEF.
_NEW_FILE, _MESSAGE_PROPERTIES, _FILE_PROPERTIES, _CODE_PAGE = 0x9002, 0x9003, 0x9005, 0x9007
_AS_PROPERTY: Final = {0x8008: _CLASS, 0x800C: _TEXT, 0x800F: _DATA, 0x8010: _SHORT_NAME}
_MIN_ATTRIBUTE_SIZE: Final = 11
_GUID_SIZE: Final = 16


def rtf_to_text(rtf: bytes) -> str:
    runs = groupby(_pieces(_LINK.sub(rb"{<\1> }", rtf)), key=lambda piece: piece[0])
    return "".join(html_text.as_struck(_decoded(run)) if is_struck else _decoded(run) for is_struck, run in runs)


def _decoded(pieces: Iterator[tuple[bool, str, bytes]]) -> str:
    runs = groupby(pieces, key=lambda piece: piece[1])
    return "".join(charsets.as_labelled(b"".join(data for _, _, data in run), label) for label, run in runs)


def _pieces(rtf: bytes) -> Iterator[tuple[bool, str, bytes]]:  # noqa: C901 - one branch for each kind of token
    """The visible bytes, each after whether it is struck out and the character set of its font."""
    default = int(found[1]) if (found := re.search(rb"\\ansicpg(\d{1,5})", rtf)) else 1252
    fonts = {int(font): _CODE_PAGES.get(int(charset), default) for font, charset in _FONT.findall(rtf)}
    groups = []
    hidden, struck, page, substitutes, skip = False, False, default, 1, 0  # substitutes follow each Unicode character
    for token in _TOKEN.finditer(rtf):
        word, number = token[1] or token[4], int(token[2] or 0)
        if token[5] == b"{":
            groups.append((hidden, struck, page, substitutes))
        elif token[5]:
            (hidden, struck, page, substitutes), skip = groups.pop() if groups else (True, False, page, 1), 0
        elif hidden or word in _HIDDEN:
            hidden = True
        elif word in (b"strike", b"striked", b"plain"):
            struck = word != b"plain" and token[2] != b"0"
        elif word == b"f":
            page = fonts.get(number, default)
        elif word == b"uc":
            substitutes = max(number, 0)
        elif word == b"u":
            skip = substitutes
            yield struck, _RTF_UNICODE, (number % 2**16).to_bytes(2, "little")
        elif word in _CHARACTERS:
            yield struck, _RTF_UNICODE, _CHARACTERS[word].encode(_RTF_UNICODE)
        elif not word or word in b"\\{}":
            data = word or token[6] or bytes([int(token[3], 16)])
            yield struck, f"cp{page}", data[skip:]
            skip = max(skip - len(data), 0)


@dataclass(slots=True)
class Unpacked:
    """The text and the files of a winmail.dat.

    Each of ``files`` has a name, a media type and data. ``is_whole`` is False if the winmail.dat is damaged, or holds
    more than text and files.
    """

    text: str = ""
    files: list[tuple[str, str, bytes]] = field(default_factory=list)
    is_whole: bool = True


class _Damaged(ValueError):
    pass


class _Reader:
    def __init__(self, data: bytes, at: int = 0) -> None:
        self.data, self.at = data, at

    def take(self, size: int, align: int = 1) -> bytes:
        if self.at + size > len(self.data):
            raise _Damaged
        start, self.at = self.at, self.at + size + -size % align
        return self.data[start : start + size]

    def number(self, size: int = 4) -> int:
        return int.from_bytes(self.take(size), "little")


def read(data: bytes, budget: Budget) -> Unpacked:
    """What can be read up to the first damage. Raises TooComplex."""
    reader, result, label = _Reader(data, len(SIGNATURE) + 2), Unpacked(), ""
    items: list[dict[int, bytes]] = [{}]  # the properties of the message, then of each file
    try:
        while data[reader.at : reader.at + _MIN_ATTRIBUTE_SIZE].strip(b"\0\r\n"):
            budget.spend("fields")
            level, attribute, value, _ = (
                reader.number(1),
                reader.number() % 2**16,
                reader.take(reader.number()),
                reader.take(2),
            )
            if attribute == _NEW_FILE or (level == 2 and len(items) == 1):
                budget.spend("parts")
                items.append({})
            item = items[-1 if level == 2 else 0]
            if attribute == _CODE_PAGE:
                label = _label(value)
            elif attribute in (_MESSAGE_PROPERTIES, _FILE_PROPERTIES):
                item.update(_properties(_Reader(value), budget))
            elif attribute in _AS_PROPERTY:
                item.setdefault(_AS_PROPERTY[attribute], value)
    except _Damaged:
        result.is_whole = False
    result.is_whole &= b"note" in items[0].get(_CLASS, b"note").lower()  # and not a meeting or a contact
    for item in items[1:]:
        name = item.get(_LONG_NAME) or item.get(_SHORT_NAME) or item.get(_DISPLAY_NAME, b"")
        if _DATA in item:
            result.files.append((_line(name, label), _line(item.get(_MEDIA_TYPE, b""), label), item[_DATA]))
        else:
            result.is_whole = False
    _read_text(result, items[0], label, budget)
    return result


def _properties(reader: _Reader, budget: Budget) -> Iterator[tuple[int, bytes]]:
    """Unicode text becomes UTF-8, which `charsets.decode` prefers to the code page."""
    for _ in range(reader.number()):
        type_, id_ = reader.number(2), reader.number(2)
        if id_ >= _FIRST_NAMED:
            reader.take(_GUID_SIZE)
            has_name = reader.number()
            reader.take(reader.number() if has_name else 4, align=4)
        single = type_ & ~_MULTIPLE
        if single not in (*_SIZES, _OBJECT, _STRING, _UNICODE, _BINARY):
            raise _Damaged
        count = 1 if type_ in _SIZES else reader.number()
        budget.spend("fields", count or 1)
        for _ in range(count):
            value = reader.take(_SIZES.get(single) or reader.number(), align=4)
            if single == _UNICODE:
                value = value.decode("utf-16le", "replace").rstrip("\0").encode()
            yield id_, value[_GUID_SIZE:] if single == _OBJECT else value


def _read_text(result: Unpacked, message: dict[int, bytes], label: str, budget: Budget) -> None:
    if text := message.get(_TEXT, b"").strip(b"\0\r\n "):
        budget.spend("bytes of text", len(text))
        result.text, formatted = charsets.decode(text, label), Unpacked()
        with suppress(TooComplex):  # the plain text is enough
            _read_formatted(formatted, message, label, budget)
        result.text = formatted.text if html_text.STRUCK in formatted.text else result.text
    else:
        _read_formatted(result, message, label, budget)
    result.text = charsets.clean(result.text).strip()
    result.is_whole &= "\ufffd" not in result.text


def _read_formatted(result: Unpacked, message: dict[int, bytes], label: str, budget: Budget) -> None:
    if html := message.get(_HTML):
        budget.spend("bytes of text", len(html))
        budget.spend("HTML tags", html.count(b"<"))
        label = _label(message[_HTML_CODE_PAGE]) if _HTML_CODE_PAGE in message else charsets.of_html(html) or label
        result.text = html_text.to_text(charsets.decode(html, label))
    elif packed := message.get(_RTF):
        try:
            budget.spend("bytes of text", len(packed) * (8 if packed[8:12] == b"LZFu" else 1))  # the most it can be
            rtf = compressed_rtf.decompress(packed)
        except Exception:  # noqa: BLE001 - the library raises this class
            result.is_whole = False
        else:
            result.text = rtf_to_text(rtf)
            result.is_whole &= b"\\pict" not in rtf


def _label(code_page: bytes) -> str:
    return f"cp{int.from_bytes(code_page[:4], 'little')}"


def _line(value: bytes, label: str) -> str:
    return " ".join(charsets.clean(charsets.decode(value[:1000], label)).split())
