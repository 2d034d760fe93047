"""Protects cells from spreadsheet programs on export, and cleans cells on import.

An export puts an apostrophe before a text that a spreadsheet would run as a formula, would turn into another number or
a date, or that an import would clean. The import takes the text after such an apostrophe exactly as it is.
 Pure.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

FORMULA: Final = re.compile(r"\s*[=+\-@\uff1d\uff0b\uff0d\uff20]|[\t\r]")
_LOSES_DIGITS: Final = re.compile(r"0\d+|\d{12,}|\d+[eE]\d+")
_BECOMES_NUMBER: Final = re.compile(r"\d+(?:[.,/:-]\d+){1,2}(?:[eE][+-]?\d+)?|\(\d+\)|\d+ ?%|(?i:true|false)")
_TEXT_CELL: Final = re.compile(r'="((?:[^"]|"")*)"')
_QUOTED: Final = re.compile(r"[\u201c\u201e\u2018«]([^\u201c-\u201e\u2018«»]*)[\u201c\u201d\u2019»]")
_INVISIBLE: Final = re.compile(r"[\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
_READ_AS_CP1252: Final = re.compile(r"[ÃÅÄ][\u0080-\u00bf\u0152-\u0192\u02c6\u02dc\u2013-\u2122]|â€")
# "Null" and "Nan" are names of people, and "NA" is Namibia.
_NO_VALUE: Final = frozenset(
    {"NULL", "null", "(null)", "\\N", "N/A", "n/a", "N/a", "n.a.", "#N/A", "#NV", "NaN", "nan", "None", "(none)"}
    | {"(No value)", "undefined", "-", "--", "\u2013", "\u2014", "-None-"}
    | {"<NA>", "<null>", "<NULL>", "(NULL)", "[NULL]", "NaT", "(blank)", "(empty)", "(leer)", "(Leer)", "k.A.", "k. A."}
    | {"0000-00-00", "0000-00-00 00:00:00"}  # MySQL
    | {"[]"}  # Twenty
)
# Vtiger also writes "Accounts::::accountname====", and SharePoint "12;#".
_LINK_PREFIX: Final = re.compile(r"^(?:[A-Z][A-Za-z]+:{3,4}(?:\w+====)?(?=[^:\s])|\d+;#)")
_ERRORS: Final = re.compile(r"#[¡¿]?[A-ZÀ-ÞА-Я][A-ZÀ-ÞА-Я0/. ]+[!?]|#{3,}|Err:\d{3}")


def escape(text: str) -> str:
    """The cell for a text of an export."""
    return f"'{text}" if _needs_apostrophe(text.lstrip("'")) else text


def escape_raw(cell: str) -> str:
    """A cell of an uploaded file for a file of rows that is sent back. An import reads both in the same way."""
    if cell.startswith("'") or not (FORMULA.match(cell) or _LOSES_DIGITS.fullmatch(cell)):
        return cell
    text = clean(cell)
    return escape(text) if text else ""


def clean(cell: str) -> str:
    """The text that a cell means; empty for no value."""
    text = cell.strip()
    if text.startswith("'") and _needs_apostrophe(cell.lstrip(" ").lstrip("'")):
        return text[1:]
    if not text.isascii():
        text = _clean_unicode(text)
    if text.startswith('="') and (inner := _TEXT_CELL.fullmatch(text)):
        return inner[1].replace('""', '"').strip()
    return "" if text in _NO_VALUE else text


def without_prefix(name: str) -> str:
    """Remove what an exporter writes before the name of a linked record, such as Vtiger's "Accounts::::"."""
    return _LINK_PREFIX.sub("", name) if "::" in name or ";#" in name else name


def is_error(cell: str) -> bool:
    """Whether the cell holds the error of a formula, such as #REF!."""
    return _ERRORS.fullmatch(cell.strip()) is not None


def _needs_apostrophe(text: str) -> bool:
    return bool(
        FORMULA.match(text)
        or _LOSES_DIGITS.fullmatch(text)
        or _BECOMES_NUMBER.fullmatch(text)
        or text in _NO_VALUE
        or is_error(text)
        or (not text.isascii() and _clean_unicode(text) != text.strip())
    )


def _clean_unicode(text: str) -> str:
    if _READ_AS_CP1252.search(text):
        text = _decoded_again(text)
    text = _INVISIBLE.sub("", text).replace("\u00a0", " ").replace("\u202f", " ").strip().strip("\u200c\u200d")
    if quoted := _QUOTED.fullmatch(text):
        text = quoted[1]
    return unicodedata.normalize("NFC", text).strip()


def _decoded_again(text: str) -> str:
    """Repair UTF-8 that a spreadsheet program has opened as Windows-1252."""
    try:
        return b"".join(each.encode("latin-1" if each < "\u0100" else "cp1252") for each in text).decode()
    except UnicodeError:
        return text
