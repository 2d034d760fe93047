"""Reads a CSV file row by row, in memory that does not depend on its size: its encoding, delimiter, header and rows.

Rows are numbered as in a spreadsheet: a row with line breaks in a cell is one row. Pure.

`detect_encoding` finds the encoding. The order of evidence: a byte order mark, the zero bytes of UTF-16, the caller's
choice, valid UTF-8, and last the code page in which the words use the letters of one language. A file that fits none is
refused.

This module reads only the file that it is given.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, Final

from threefold_crm.exchange import column_names, import_cells, table_layout
from threefold_crm.exchange.table_layout import TableRow
from threefold_crm.model.crm_errors import Invalid

_LATIN_PAGES: Final = ("cp1252", "cp1250", "cp1254", "cp1257", "mac-roman", "cp850")  # the most common one first
_OTHER_PAGES: Final = ("cp1251", "cp1253", "cp1255", "cp1256", "cp874", "cp932", "gbk", "cp949", "cp950")
ENCODINGS: Final = ("utf-8", "utf-16", "latin-1", *_LATIN_PAGES, *_OTHER_PAGES)  # that a caller may name
_READ_AS: Final = {"latin-1": "cp1252", "utf-16": "utf-16-le"}  # browsers also read latin-1 as cp1252
_MARKS: Final = (  # UTF-32 first, because its mark begins with the mark of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_ALPHABETS: Final = (
    *(
        "äöüßé",
        "àâæçéèêëîïôœùûü",
        "áéíñóúüªº¿¡",
        "áâãàçéêíóôõúªº",
        "àèéìòù",
        "àçèéíïòóúü",
        "åæøé",
        "åäöéü",
        "áðéíóúýþæö",
    ),
    *("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "čćđšž", "ăâîşţ", "çğıöşüİâ"),
    *("āčēģīķļņšūž", "ąčęėįšųūž", "äöõüšž"),
)
_SIGNS: Final = "€£¥§°©®™±²³½×«»…•·\u00a0\u00ad\u00b4\u2018\u2019\u201a\u201c\u201d\u201e\u2013\u2014"  # noqa: RUF001
_PHRASE: Final = re.compile(rb"[A-Za-z ]{0,30}[\x80-\xff][A-Za-z \x80-\xff]{0,60}")
_BLOCK: Final = 2**20
_MAX_PHRASES: Final = 300
_MIN_FIT: Final = 0.6
SAVE_AS: Final = "save the file as 'CSV UTF-8', or choose its encoding"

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


def detect_encoding(file: IO[bytes], named: str = "") -> tuple[str, bool]:
    """The name of the file's encoding, and whether it is a guess."""
    if named and named not in ENCODINGS:
        raise Invalid("unsupported encoding", {"encoding": f"must be one of {', '.join(ENCODINGS)}"})
    file.seek(0)
    head = file.read(4096)
    if marked := next((name for mark, name in _MARKS if head.startswith(mark)), ""):
        return marked, False
    even, odd = head[::2].count(0), head[1::2].count(0)
    if max(even, odd) > len(head) / 8 and max(even, odd) > 4 * min(even, odd):
        return "utf-16-be" if even > odd else "utf-16-le", False
    if named:
        return _READ_AS.get(named, named), False
    try:
        for _ in text_blocks(file, "utf-8"):
            pass
    except Invalid:
        if page := _code_page(_phrases(file), old_mac=b"\r" in head and b"\n" not in head):
            return page, True
        raise
    return "utf-8", False


def codec_of(encoding: str) -> str:
    return "utf-8-sig" if encoding == "utf-8" else encoding


def text_blocks(file: IO[bytes], encoding: str) -> Iterator[str]:
    """The whole text in pieces. Raises Invalid with the line of the first byte that the encoding does not have."""
    file.seek(0)
    decoder, line = codecs.getincrementaldecoder(codec_of(encoding))(), 1
    try:
        while block := file.read(_BLOCK):
            yield decoder.decode(block)
            line += block.count(b"\n")
        yield decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        line += error.object.count(b"\n", 0, error.start)
        byte = error.object[error.start : error.start + 1].hex().upper()
        raise Invalid(f"the file is not valid {encoding}: byte {byte} in line {line}", hint=SAVE_AS) from None
    except UnicodeError:
        raise Invalid(f"the file is not valid {encoding}", hint=SAVE_AS) from None


def _phrases(file: IO[bytes]) -> list[bytes]:
    """The first runs of words that contain a byte outside ASCII."""
    file.seek(0)
    found: list[bytes] = []
    while len(found) < _MAX_PHRASES and (block := file.read(_BLOCK // 16)):
        if not block.isascii():
            found += _PHRASE.findall(block)
    return found[:_MAX_PHRASES]


def _code_page(phrases: list[bytes], *, old_mac: bool) -> str:
    """Guess the code page of a file from some of its phrases. Returns "" if none fits, or for damaged UTF-8.

    ``old_mac`` says that the lines end as in Excel's "CSV (Macintosh)".
    """
    if sum(_is_utf8(phrase) for phrase in phrases) * 2 >= len(phrases):
        return ""  # UTF-8 with some damaged bytes
    sample = b"\n".join(phrases)
    high = sum(byte > 127 for byte in sample)
    fits = {page: sum(_fitting(phrase.decode(page, "replace")) for phrase in phrases) / high for page in _LATIN_PAGES}
    is_latin = max(fits.values()) > 0.95 and re.search(rb"[a-z][\x80-\xff]|[\x80-\xff][a-z]", sample)  # Żółć
    if not is_latin and sum(map(len, re.findall(rb"[\x80-\xff]{3,}", sample))) * 2 > high:  # whole words
        return _other_script(phrases)
    if b"\xff" in sample:  # a space in cp850, which fits everywhere
        fits["cp850"] = 0
    pages = ("mac-roman", *_LATIN_PAGES) if old_mac else _LATIN_PAGES
    best = next(page for page in pages if fits[page] >= max(fits.values()) - 0.03)
    return best if fits[best] >= _MIN_FIT else ""


def _is_utf8(phrase: bytes) -> bool:
    return "\ufffd" not in phrase.decode("utf-8", "replace")


def _fitting(phrase: str) -> float:
    """How many characters outside ASCII fit one language. A capital or a sign inside a word does not fit."""
    text = re.sub(r"(?<=[a-z])[À-ÖØ-ÞĄŁŚŠŽŒŸ]|(?<=\w)[£¥§©±²³½«»…•\u201a\u201e](?=\w)", "\ufffd", phrase)
    odd = [each if each == "İ" else each.lower() for each in text if not each.isascii()]
    in_word = len(re.findall(r"[£¥±³](?=[a-z])|(?<=[a-z]{2})[£¥±³]", text))
    letters = max(sum(each in alphabet for each in odd) for alphabet in _ALPHABETS)
    icelandic = sum(each in "ðþý" for each in odd) / 10  # Turkish letters have the same bytes and are more common
    return letters + sum(each in _SIGNS for each in odd) - in_word - icelandic


def _other_script(phrases: list[bytes]) -> str:
    from charset_normalizer import from_bytes  # noqa: PLC0415 - slow to import, and seldom needed

    sample = b"\n".join(phrases)
    words = re.findall(r"[^\x00-\x7f]{2,}", sample.decode("cp1251", "replace"))
    russian = [word for word in words if re.fullmatch("[А-ЯЁІЇЄ]?[а-яёіїє]+|[А-ЯЁ]{2,4}", word)]  # noqa: RUF001
    vowels = sum(each in "аеиоуыяіё" for word in russian for each in word.lower())
    matches = from_bytes(sample, cp_isolation=list(_OTHER_PAGES))
    best = matches.best()
    if (best is None or best.coherence < 0.3) and len(russian) > 0.9 * len(words) and vowels > len(words):
        return "cp1251"  # too few words for the library's statistics
    return best.encoding if best else ""


@dataclass(frozen=True, slots=True)
class CsvSheet:
    """How to read a file. ``header_row``: the number of the row with the column names; 0 if there is none."""

    encoding: str
    delimiter: str
    header: tuple[str, ...]
    header_row: int


def open_sheet(file: IO[bytes], encoding: str, delimiter: str = "") -> CsvSheet:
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


def rows(file: IO[bytes], sheet: CsvSheet) -> Iterator[TableRow]:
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


def count_rows(file: IO[bytes], sheet: CsvSheet) -> int:
    """Count the filled rows below the header without parsing them. Raises Invalid for too many, or for invalid bytes.

    This takes a fraction of a second. Quotes inside cells and blank lines inside quotes make the number too low.
    """
    filled, quoted, last = 0, False, b""
    for text in chain(text_blocks(file, sheet.encoding), "\n"):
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
    text = io.TextIOWrapper(_Borrowed(file), codec_of(encoding), errors="replace", newline="")
    number = 0
    while line := text.readline(_MAX_ROW_LENGTH):
        number += 1
        if "\0" in line:
            raise Invalid(f"not a CSV file: line {number} contains a NUL character", hint=SAVE_AS)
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


def _tried(file: IO[bytes], encoding: str, delimiter: str) -> tuple[tuple[float, bool, int], CsvSheet]:
    """The layout with this delimiter, and how well it fits: known column names, and rows as wide as the header."""
    head = list(islice(_records(lines(file, encoding), delimiter), table_layout.HEAD_ROWS))
    header = table_layout.header_of(head)
    below = [row for row in head if row.number > (header.number if header else 0) and any(map(str.strip, row.cells))]
    cells = header.cells if header else [""] * max((len(row.cells) for row in below), default=0)
    names = tuple(" ".join(import_cells.clean(cell).split())[:_MAX_NAME_LENGTH] for cell in cells)
    even = sum(len(row.cells) == len(names) and not row.error for row in below) / len(below) if below else 1
    score = column_names.known_names(names) + (2 * even if len(names) > 1 else 0) - bool(header and header.error)
    rare = delimiter != "," and len(names) > 1  # commas are also common inside cells
    return (score, rare, len(names)), CsvSheet(encoding, delimiter, names, header.number if header else 0)


def _records(source: Iterable[str], delimiter: str) -> Iterator[TableRow]:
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
                yield TableRow(number, cells, "names the delimiter" if named else "")
        except csv.Error:
            number += 1
            row, used = _repaired(number, taken, delimiter)
            again.extendleft(reversed(taken[used:]))
            taken.clear()
            yield row
        else:
            return


def _repaired(number: int, taken: list[str], delimiter: str) -> tuple[TableRow, int]:
    """A row that strict parsing refused, and the number of its lines. Spaces after a closing quote are accepted."""
    tidy = [re.sub(rf'" +(?={re.escape(delimiter)}|\r|$)', '"', line) for line in taken]
    try:
        reader = csv.reader(tidy, delimiter=delimiter, strict=True, skipinitialspace=True)
        return TableRow(number, next(reader)), reader.line_num
    except csv.Error:
        cells = taken[0].rstrip("\r\n").split(delimiter)
        return TableRow(number, cells, error='has a quote that is not closed, or text after it; write a quote as ""'), 1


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
