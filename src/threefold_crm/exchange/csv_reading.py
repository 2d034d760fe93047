"""Reads a CSV file row by row, in memory that does not depend on its size: the delimiter, the header and the rows.

Rows are numbered as in a spreadsheet: a row with line breaks in a cell is one row. This module reads only the file
that it is given. Pure.
"""

from __future__ import annotations

import csv
import io
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, Final

from threefold_crm.exchange import column_names, import_cells, table_layout, text_encoding
from threefold_crm.exchange.table_layout import Record
from threefold_crm.model.errors import Invalid

MAX_BYTES: Final = 150 * 2**20
MAX_ROWS: Final = 500_000
MAX_COLUMNS: Final = 2_000
DELIMITERS: Final = (",", ";", "\t", "|")
SPLIT_HINT: Final = "split it into several files"
QUOTE_HINT: Final = 'put cells that contain the delimiter or a line break in "quotes"'
_MAX_ROW_LENGTH: Final = 2**21  # characters
_MAX_NAME_LENGTH: Final = 200
_SEP_LINE: Final = re.compile(r'"?sep=(.)"?[,;\t]*\s*', re.IGNORECASE)
_TYPOGRAPHIC: Final = "\u201c\u201d\u201e"
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b'"\n'))
_AS_CONTENT: Final = bytes(byte if byte == ord("\n") else ord("x") for byte in range(256))

csv.field_size_limit(_MAX_ROW_LENGTH)


@dataclass(frozen=True, slots=True)
class Sheet:
    """How to read a file. ``header_row``: the number of the row with the column names; 0 if there is none."""

    encoding: str
    delimiter: str
    header: tuple[str, ...]
    header_row: int


def open_sheet(file: IO[bytes], encoding: str, delimiter: str = "") -> Sheet:
    """Find the delimiter and the header. Raises Invalid for a file that is no CSV table."""
    if delimiter and delimiter not in DELIMITERS:
        raise Invalid("invalid delimiter", {"delimiter": "must be one of , ; | or a tab"})
    if not delimiter and (named := _SEP_LINE.fullmatch(next(lines(file, encoding), ""))) and named[1] in DELIMITERS:
        delimiter = named[1]
    choices = [_tried(file, encoding, each) for each in ([delimiter] if delimiter else DELIMITERS)]
    _, sheet = max(choices, key=lambda choice: choice[0])
    if not sheet.header:
        raise Invalid("the file is empty", hint="the first row must contain the column names")
    if len(sheet.header) > MAX_COLUMNS:
        raise Invalid(f"the file has more than {MAX_COLUMNS:,} columns", hint="export fewer columns")
    return sheet


def rows(file: IO[bytes], sheet: Sheet) -> Iterator[Record]:
    """All rows except the header. A record has at least one cell for each column. Raises Invalid for too many."""
    width, count = len(sheet.header), 0
    records = _records(lines(file, sheet.encoding), sheet.delimiter)
    classified = table_layout.classified(records, sheet.header, sheet.header_row)
    head = list(islice(classified, table_layout.HEAD_ROWS))
    usual = _usual_width(sheet.header, [row.cells for row in head if not row.passed and not row.error])
    for row in chain(head, classified):
        count += not row.passed
        if count > MAX_ROWS:
            raise too_many_rows()
        if row.passed or row.error or len(row.cells) == width:
            yield row
        elif len(row.cells) > usual or "".join(row.cells[width:]).strip():
            yield row._replace(error=f"has {len(row.cells)} cells, the header has {width}")
        else:  # some programs leave out empty cells at the end
            yield row._replace(cells=(row.cells + [""] * width)[:width])


def _usual_width(header: Sequence[str], first: Sequence[Sequence[str]]) -> int:
    """Some programs end each row with a delimiter. In single rows, a further cell means that cells have moved."""
    if len(first) < 2 or header[0] in column_names.ERROR_COLUMNS:
        return len(header)
    return max(len(header), sorted(map(len, first))[len(first) // 10])


def count_rows(file: IO[bytes], sheet: Sheet) -> int:
    """Count the filled rows below the header without parsing them. Raises Invalid for too many, or for invalid bytes.

    This takes a fraction of a second. Quotes inside cells and blank lines inside quotes make the number too low.
    """
    filled, quoted, last = 0, False, b""
    for text in chain(text_encoding.text_blocks(file, sheet.encoding), "\n"):
        block = text.encode(errors="replace")
        content = last + block.translate(_AS_CONTENT, b' ,;|\t\r"')
        pieces = block.translate(None, _NOT_STRUCTURE).replace(b'""', b"").split(b'"')
        filled += content.count(b"x\n") - sum(map(len, pieces[0 if quoted else 1 :: 2]))
        quoted, last = quoted != (len(pieces) % 2 == 0), content[-1:]
        if filled - sheet.header_row > MAX_ROWS:
            raise too_many_rows()
    return max(filled - sheet.header_row, 0)


def too_many_rows() -> Invalid:
    return Invalid(f"the file has more than {MAX_ROWS} rows", hint=SPLIT_HINT)


def lines(file: IO[bytes], encoding: str) -> Iterator[str]:
    """The lines of the file with their line breaks. Only one such iterator can be in use at a time."""
    file.seek(0)
    text = io.TextIOWrapper(_Borrowed(file), text_encoding.codec_of(encoding), errors="replace", newline="")
    number = 0
    while line := text.readline(_MAX_ROW_LENGTH):
        number += 1
        if "\0" in line:
            raise Invalid(f"not a CSV file: line {number} contains a NUL character", hint=text_encoding.SAVE_AS)
        if len(line) == _MAX_ROW_LENGTH:
            raise Invalid(f"line {number} is longer than {_MAX_ROW_LENGTH:,} characters", hint="shorten its cells")
        yield line


class _Borrowed(io.BufferedIOBase):
    """A view of a file for TextIOWrapper, which closes its file when it is discarded."""

    name = ""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def read1(self, size: int = -1, /) -> bytes:
        return self._file.read(max(size, 2**16))


def _tried(file: IO[bytes], encoding: str, delimiter: str) -> tuple[tuple[float, bool, int], Sheet]:
    """The layout with this delimiter, and how well it fits: known column names, and rows as wide as the header."""
    head = list(islice(_records(lines(file, encoding), delimiter), table_layout.HEAD_ROWS))
    header = table_layout.header_of(head)
    below = [row for row in head if row.number > (header.number if header else 0) and any(map(str.strip, row.cells))]
    cells = header.cells if header else [""] * max((len(row.cells) for row in below), default=0)
    names = tuple(" ".join(import_cells.clean(cell).split())[:_MAX_NAME_LENGTH] for cell in cells)
    even = sum(len(row.cells) == len(names) and not row.error for row in below) / len(below) if below else 1
    score = column_names.known_names(names) + (2 * even if len(names) > 1 else 0) - bool(header and header.error)
    rare = delimiter != "," and len(names) > 1  # commas are also common inside cells
    return (score, rare, len(names)), Sheet(encoding, delimiter, names, header.number if header else 0)


def _records(source: Iterable[str], delimiter: str) -> Iterator[Record]:
    """Parse the lines. A row with a wrong quote ends at its first line, so that it cannot swallow other rows."""
    rest = _plain_quotes(iter(source), delimiter)
    again: deque[str] = deque()
    taken: list[str] = []  # the lines of the current row

    def feed() -> Iterator[str]:
        while line := again.popleft() if again else next(rest, ""):
            taken.append(line)
            yield line

    number = 0
    while True:
        try:
            for cells in csv.reader(feed(), delimiter=delimiter, strict=True, skipinitialspace=True):
                number += 1
                named = number == 1 and _SEP_LINE.fullmatch(taken[0])
                taken.clear()
                yield Record(number, cells, "names the delimiter" if named else "")
        except csv.Error:
            number += 1
            row, used = _repaired(number, taken, delimiter)
            again.extendleft(reversed(taken[used:]))
            taken.clear()
            yield row
        else:
            return


def _repaired(number: int, taken: list[str], delimiter: str) -> tuple[Record, int]:
    """A row that strict parsing refused, and the number of its lines. Spaces after a closing quote are accepted."""
    tidy = [re.sub(rf'" +(?={re.escape(delimiter)}|\r|$)', '"', line) for line in taken]
    try:
        reader = csv.reader(tidy, delimiter=delimiter, strict=True, skipinitialspace=True)
        return Record(number, next(reader)), reader.line_num
    except csv.Error:
        cells = taken[0].rstrip("\r\n").split(delimiter)
        return Record(number, cells, error='has a quote that is not closed, or text after it; write a quote as ""'), 1


def _plain_quotes(source: Iterator[str], delimiter: str) -> Iterator[str]:
    """Yield the lines of a CSV file with plain double quotes in place of other quotes around cells.

    Only lines without plain quotes are changed. Typographic quotes are replaced around any cell, and single quotes only
    if all cells of the line have them.
    """
    edge = re.escape(delimiter)
    quoted = re.compile(rf"(^|{edge}) *[{_TYPOGRAPHIC}]([^{_TYPOGRAPHIC}]*)[{_TYPOGRAPHIC}] *(?={edge}|\r|$)")
    single = re.compile(rf"'[^']*'(?:{edge} ?'[^']*')+\s*")
    inside = False  # a cell in plain quotes continues on this line
    for line in source:
        if '"' in line:
            inside ^= line.count('"') % 2 == 1
            yield line
        elif line[0] == "'" and not inside and single.fullmatch(line):
            yield line.replace("'", '"')
        else:
            yield line if inside or line.isascii() else quoted.sub(r'\1"\2"', line)
