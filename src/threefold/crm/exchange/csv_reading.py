"""Reads CSV files: detects the encoding, the delimiter and the fields of the columns, and reports malformed rows.

The encoding is never guessed, because a wrong guess would change data silently. A file must be UTF-8 or begin with a
byte order mark; otherwise it is rejected with the position of the first invalid byte, and the caller may name the
encoding. Rows are numbered as in a spreadsheet: the header is row 1, and a row with line breaks in a cell is one row.

This module does no input or output.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.crm.model.errors import Invalid

ENCODINGS: Final = ("utf-8", "utf-16", "cp1252", "latin-1")  # that a caller may name
DELIMITERS: Final = (",", ";", "\t", "|")
MAX_COLUMNS: Final = 100
_LINE = re.compile(r"[^\r\n]*(?:\r\n|\n|\r)|[^\r\n]+")
_FORMULA = re.compile(r"'*[=+\-@\t\r]")
_MARKS = ((codecs.BOM_UTF8, "utf-8-sig"), (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"))
_WIDE = (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)
_SAVE_AS = "save the file as 'CSV UTF-8', or choose its encoding"


@dataclass(frozen=True, slots=True)
class CsvLimits:
    """The limits for one file."""

    size: int = 32 * 2**20
    rows: int = 500_000
    cell: int = 20_000  # characters


@dataclass(frozen=True, slots=True)
class RowError:
    """An error in one row. It names the row and the column, and never quotes the cell, because faults are stored."""

    row: int
    column: str
    what: str
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Sheet:
    """A decoded file with its header. The rows below the header are not checked yet."""

    text: str
    encoding: str
    delimiter: str
    header: tuple[str, ...]


def open_sheet(data: bytes, encoding: str = "", delimiter: str = "", limits: CsvLimits | None = None) -> Sheet:
    """Decode a file and read its header. Raises Invalid for a file that is no CSV table or is too large."""
    max_size = (limits or CsvLimits()).size
    if len(data) > max_size:
        raise Invalid(f"the file is larger than {max_size // 2**20} MiB", hint="split it into several files")
    text, found = decode(data, encoding)
    if (at := text.find("\0")) >= 0:
        raise Invalid(f"not a CSV file: line {text.count(chr(10), 0, at) + 1} contains a NUL character", hint=_SAVE_AS)
    if not text.strip():
        raise Invalid("the file is empty", hint="the first row must contain the column names")
    if delimiter and delimiter not in DELIMITERS:
        raise Invalid("invalid delimiter", {"delimiter": "must be one of , ; | or a tab"})
    delimiter = delimiter or detect_delimiter(text)
    header = tuple(name.strip() for name in next(_records(text, delimiter), []))
    _check_header(header)
    return Sheet(text, found, delimiter, header)


def decode(data: bytes, encoding: str = "") -> tuple[str, str]:
    """Decode the file. Returns its text and its encoding."""
    if data.startswith(_WIDE):  # checked before UTF-16, because the UTF-32 mark begins with the UTF-16 mark
        raise Invalid("unsupported encoding: UTF-32", hint=_SAVE_AS)
    marked = next((name for mark, name in _MARKS if data.startswith(mark)), "")
    if encoding and encoding not in ENCODINGS:
        raise Invalid("unsupported encoding", {"encoding": f"must be one of {', '.join(ENCODINGS)}"})
    name = marked or encoding or "utf-8"
    if name == "utf-16" and not marked:
        name = "utf-16-le"
    try:
        return data.decode(name), name.removesuffix("-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        odd = data[error.start : error.start + 1].hex().upper()
        raise Invalid(
            f"the file is not valid {name.removesuffix('-sig')}: byte {odd} in line {line}", hint=_SAVE_AS
        ) from None


def detect_delimiter(text: str) -> str:
    """The most frequent delimiter in the header, outside quotes. A header with one column gives a comma."""
    counts = dict.fromkeys(DELIMITERS, 0)
    quoted = False
    for character in text[:10_000]:
        if character == '"':
            quoted = not quoted
        elif not quoted and character in counts:
            counts[character] += 1
        elif not quoted and character in "\r\n" and any(counts.values()):
            break
    return max(counts, key=lambda delimiter: counts[delimiter])


def rows(sheet: Sheet, faults: list[RowError], limits: CsvLimits | None = None) -> Iterator[tuple[int, list[str]]]:
    """Yield each row below the header with its number and one cell for each column. Errors are added to ``faults``.

    Empty rows are skipped. Raises Invalid if the rest of the file cannot be parsed, or if there are too many rows.
    """
    allowed = limits or CsvLimits()
    width = len(sheet.header)
    records = _records(sheet.text, sheet.delimiter)
    next(records)
    number = 1
    for number, cells in enumerate(records, 2):
        if number > allowed.rows + 1:
            raise Invalid(f"the file has more than {allowed.rows} rows", hint="split it into several files")
        if not any(cells):
            continue
        if len(cells) != width:
            if any(cells[width:]):
                faults.append(RowError(number, "", f"has {len(cells)} cells, the header has {width}", _QUOTE_HINT))
                continue
            cells = (cells + [""] * width)[:width]  # noqa: PLW2901 - some programs leave out empty cells at the end
        if len(max(cells, key=len)) > allowed.cell:
            long = next(index for index, cell in enumerate(cells) if len(cell) > allowed.cell)
            faults.append(RowError(number, sheet.header[long], f"has more than {allowed.cell} characters"))
            continue
        yield number, cells


_QUOTE_HINT = 'put cells that contain the delimiter or a line break in "quotes"'


def escape_formula(cell: str) -> str:
    """Prefix a cell that a spreadsheet would run as a formula with an apostrophe. `unescape_formula` removes it."""
    return f"'{cell}" if _FORMULA.match(cell) else cell


def unescape_formula(cell: str) -> str:
    return cell[1:] if cell.startswith("'") and _FORMULA.match(cell) else cell


def map_columns(header: Sequence[str], words: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Map columns to fields by name. ``words``: the known names for each field. Each field is mapped at most once."""
    known = {_normalized(word): field for field, several in words.items() for word in several}
    found: dict[str, str] = {}
    for column in header:
        field = known.get(_normalized(column))
        if field and field not in found.values():
            found[column] = field
    return found


def _normalized(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))


def _records(text: str, delimiter: str) -> Iterator[list[str]]:
    # Iterate over the lines of the existing text: StringIO would copy it, with four bytes for each character.
    reader = csv.reader((line[0] for line in _LINE.finditer(text)), delimiter=delimiter, strict=True)
    try:
        yield from reader
    except csv.Error as error:
        what = str(error)
        if "field limit" in what:
            what = "a cell does not end, or is too long"
        elif "expected after" in what:
            what = 'text after a closing quote; write a quote inside a cell as ""'
        elif "unexpected end" in what:
            what = "a quote is not closed"
        raise Invalid(f"line {reader.line_num} cannot be read: {what}", hint=_QUOTE_HINT) from None


def _check_header(header: Sequence[str]) -> None:
    if len(header) > MAX_COLUMNS:
        raise Invalid(f"the file has more than {MAX_COLUMNS} columns", hint="check the delimiter")
    if any(len(name) > 200 for name in header):
        raise Invalid("a column name has more than 200 characters", hint="the first row must contain the column names")
    twice = sorted({name for name in header if name and header.count(name) > 1})
    if twice:
        raise Invalid(f"duplicate column '{twice[0]}'", hint="give each column its own name")
