"""Converts the RTF body of an Outlook message to plain text, in linear time. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from threefold_crm.mail_in import charsets, html_text

_TOKEN: Final = re.compile(rb"\\([a-zA-Z]+)(-?\d{1,9})? ?|\\'([0-9a-fA-F]{2})|\\(.)|([{}])|([^\\{}\r\n]+)", re.DOTALL)
_FONT: Final = re.compile(rb"\\f(\d{1,9})[^;{}]{0,60}?\\fcharset(\d{1,3})")
_LINK: Final = re.compile(rb'\{\\\*\\fldinst ?\{ ?HYPERLINK "?(https?:[^"{} ]++)"? ?\}\}')
_HIDDEN: Final = frozenset({b"*", b"fonttbl", b"colortbl", b"stylesheet", b"info", b"pict", b"fldinst"})
_CODE_PAGES: Final = {0: 1252, 128: 932, 129: 949, 134: 936, 136: 950, 161: 1253, 162: 1254, 163: 1258, 177: 1255,
                      178: 1256, 186: 1257, 204: 1251, 222: 874, 238: 1250}  # fmt: skip
_CHARACTERS: Final = {b"par": "\n", b"line": "\n", b"row": "\n", b"\n": "\n", b"\r": "\n", b"tab": "\t", b"cell": "\t",
                      b"~": " ", b"_": "-", b"endash": "\u2013", b"emdash": "—", b"bullet": "•", b"lquote": "\u2018",
                      b"rquote": "\u2019", b"ldblquote": "“", b"rdblquote": "”"}  # fmt: skip
_UNICODE: Final = "utf-16le"


def to_text(rtf: bytes) -> str:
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
            yield struck, _UNICODE, (number % 2**16).to_bytes(2, "little")
        elif word in _CHARACTERS:
            yield struck, _UNICODE, _CHARACTERS[word].encode(_UNICODE)
        elif not word or word in b"\\{}":
            data = word or token[6] or bytes([int(token[3], 16)])
            yield struck, f"cp{page}", data[skip:]
            skip = max(skip - len(data), 0)
