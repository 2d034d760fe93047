"""Opens an uploaded file: recognises its format, checks the limits, and converts other formats to CSV.

A vCard file (versions 2.1, 3 and 4) is converted one card after another. Of an Excel workbook (.xlsx), one sheet is
converted; formulas give their stored results.
"""

from __future__ import annotations

import csv
import io
import quopri
import re
import tempfile
import warnings
import zipfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import date, datetime, time
from itertools import islice
from typing import IO, Any, Final
from urllib.parse import parse_qsl

from threefold_crm.exchange import column_names, csv_reading, file_kinds, table_layout, ticket_columns, ticket_reading
from threefold_crm.exchange.csv_reading import CsvSheet
from threefold_crm.model.crm_errors import Invalid

SAMPLE_ROWS: Final = 200
_SAMPLE_CELL: Final = 300  # characters
_EXPORT_AGAIN: Final = "export the records as CSV, as an Excel workbook (.xlsx) or as vCard"
_UNPACK: Final = "unpack it and import the files in it one by one"
_SAVE: Final = "open it in the spreadsheet program and save it as .xlsx or as 'CSV UTF-8'"
_STRUCTURED: Final = re.compile(rb'PK\x03\x04|(?:\xef\xbb\xbf)?[\s\[]*(?:\{\s*"|<\?xml|<(?:helpdesk-)?tickets)')
_SIGNATURES: Final = (
    (b"\xd0\xcf\x11\xe0", "an old Excel workbook (.xls), a workbook with a password, or another Office file", _SAVE),
    (b"%PDF-", "a PDF document", _EXPORT_AGAIN),
    (b"!BDN", "an Outlook data file (.pst)", "export the contacts from Outlook as 'Comma Separated Values'"),
    ((b"\x1f\x8b", b"7z\xbc\xaf", b"Rar!"), "a compressed archive", _UNPACK),
    ((b"\x89PNG", b"\xff\xd8\xff", b"GIF8"), "a picture", _EXPORT_AGAIN),
    (b"{\\rtf", "a text document (.rtf)", _EXPORT_AGAIN),
    (b"SQLite format", "an SQLite database", _EXPORT_AGAIN),
)
_TEXT_SIGNATURES: Final = (
    (("<!doctype", "<html", "<head", "<table", "<meta", "<?xml"), "a web page or an XML file without tickets", _SAVE),
    (('{"', '[{"', "[{\n", "{\n", "[\n"), "a JSON file without tickets", _EXPORT_AGAIN),
    (("begin:vcalendar",), "a calendar (.ics)", _EXPORT_AGAIN),
)
_ARCHIVE_PARTS: Final = (
    ("content.xml", "an OpenDocument file (.ods)", _SAVE),
    ("xl/workbook.bin", "a binary Excel workbook (.xlsb)", _SAVE),
    ("word/document.xml", "a Word document", _EXPORT_AGAIN),
    ("Index/Document.iwa", "a Numbers document", _SAVE),
)

VCARD_HEADER: Final = (
    "Name",
    "Email",
    "Phone",
    "Company",
    "Job title",
    "Language",
    "Other emails",
    "Other phones",
    "Is company",
)
_PROPERTY: Final = re.compile(r'(?P<item>[\w-]+\.)?(?P<name>[\w-]+)(?P<parameters>;(?:[^:"]|"[^"]*")*)?:(?P<value>.*)')
_KINDS: Final = ("KIND", "X-ADDRESSBOOKSERVER-KIND", "X-ABSHOWAS")
_USED: Final = ("FN", "N", "EMAIL", "TEL", "ORG", "TITLE", "ROLE", "LANG", "X-ABLABEL", *_KINDS)
_MAX_LINE: Final = 10_000  # longer properties are photographs
_MAX_VALUES: Final = 50
_Card = dict[str, list[tuple[str, str]]]  # the group with the parameters, and the value of each property

MAX_UNPACKED_BYTES: Final = 100 * 2**20  # the library holds the shared texts of a workbook in memory
SAVE_AS_CSV: Final = "open it in the spreadsheet program and save it as 'CSV UTF-8'"
_MAX_SHEETS: Final = 20
_MAX_ROWS: Final = 2**20  # of Excel


@dataclass(frozen=True, slots=True)
class OpenedFile:
    """A file as CSV. ``source``: the program or format that it comes from, if known. ``rows``: an estimate."""

    file: IO[bytes]
    sheet: CsvSheet
    source: str
    rows: int
    sample: list[list[str]]
    notes: list[str]


def too_large() -> str:
    return f"the file is larger than {csv_reading.MAX_BYTES // 2**20} MiB"


def open_file(file: IO[bytes], encoding: str = "", delimiter: str = "") -> OpenedFile:
    """Open an uploaded file as a table: recognise its format, convert it to CSV if needed, and count its rows.

    Raises Invalid for a file that is over a limit or is no table. The caller closes ``file`` of the result.
    """
    if file.seek(0, io.SEEK_END) > csv_reading.MAX_BYTES:
        raise Invalid(too_large(), hint=csv_reading.SPLIT_HINT)
    notes: list[str] = []
    source = ""
    export = ticket_reading.TicketExport()
    if tickets := _tickets(file, export):
        file, encoding, delimiter, source, notes = tickets, "utf-8", ",", export.source, export.notes
    elif _is_workbook(file):
        file, encoding, delimiter = _as_csv(workbook_rows(file, notes)), "utf-8", ","
    else:
        encoding, guessed = csv_reading.detect_encoding(file, encoding)
        if guessed:
            notes.append(f"The file is not UTF-8 and is read as {encoding}. Check the accented letters.")
        if _is_vcard(file, encoding):
            file = _as_csv(vcard_rows(csv_reading.lines(file, encoding)))
            encoding, delimiter, source = "utf-8", ",", "vCard"
    sheet = csv_reading.open_sheet(file, encoding, delimiter)
    rows = csv_reading.count_rows(file, sheet)
    first = sample(file, sheet)
    if not source and file_kinds.held(sheet.header) == "tickets":
        source = ticket_columns.source_of(sheet.header)
    elif not source:
        source = column_names.source_of(sheet.header, first)
    return OpenedFile(file, sheet, source, rows, first, notes)


def sample(file: IO[bytes], sheet: CsvSheet) -> list[list[str]]:
    """The cells of the first records, shortened."""
    first = islice(csv_reading.rows(file, sheet), SAMPLE_ROWS)
    return [[cell[:_SAMPLE_CELL] for cell in row.cells] for row in first if not row.passed and not row.error]


def _tickets(file: IO[bytes], export: ticket_reading.TicketExport) -> IO[bytes] | None:
    """The file as CSV, if it is a JSON or XML export of tickets or an archive with one."""
    file.seek(0)
    if not _STRUCTURED.match(file.read(400)):
        return None
    try:
        return _as_csv(export.rows(file))
    except ticket_reading.NoTickets:
        return None


def _is_workbook(file: IO[bytes]) -> bool:
    """Decide whether the file is an Excel workbook (.xlsx). Raises Invalid for other binary formats."""
    file.seek(0)
    head = file.read(16)
    for signature, what, hint in _SIGNATURES:
        if head.startswith(signature):
            raise _other_format(what, hint)
    if not head.startswith((b"PK\x03\x04", b"PK\x05\x06")):
        return False
    try:
        with zipfile.ZipFile(file) as archive:
            names = set(archive.namelist())
    except (zipfile.BadZipFile, ValueError, NotImplementedError):
        raise _other_format("an incomplete Excel workbook or ZIP archive", "export it again") from None
    if "xl/workbook.xml" in names:
        return True
    what, hint = next((rest for part, *rest in _ARCHIVE_PARTS if part in names), ("a ZIP archive", _UNPACK))
    raise _other_format(what, hint)


def _is_vcard(file: IO[bytes], encoding: str) -> bool:
    """Decide whether a text file is a vCard file. Raises Invalid for known text formats that cannot be imported."""
    file.seek(0)
    start = file.read(400).decode(encoding, "replace").lstrip("\ufeff \r\n").replace("\r", "").lower()
    for signatures, what, hint in _TEXT_SIGNATURES:
        if start.startswith(signatures):
            raise _other_format(what, hint)
    return start.startswith("begin:vcard")


def _other_format(what: str, hint: str) -> Invalid:
    return Invalid(f"this file is {what}, which cannot be imported", hint=hint)


def _as_csv(rows: Iterable[list[str]]) -> IO[bytes]:
    file = tempfile.TemporaryFile()  # noqa: SIM115 - the caller closes it
    try:
        text = io.TextIOWrapper(file, "utf-8", errors="replace", newline="")
        writer, filled = csv.writer(text), 0
        for row in rows:
            writer.writerow(row)
            filled += bool(row)
            if filled > csv_reading.MAX_ROWS + 1 or len(row) > csv_reading.MAX_COLUMNS:
                break  # `open_file` refuses it
            if filled % 20 == 0 and file.tell() > csv_reading.MAX_BYTES:
                raise Invalid(f"{too_large()} as CSV", hint=csv_reading.SPLIT_HINT)
        text.detach()
    except BaseException:
        file.close()
        raise
    return file


def vcard_rows(lines: Iterable[str]) -> Iterator[list[str]]:
    """The header and one row for each card of a person or a company."""
    yield list(VCARD_HEADER)
    card: _Card | None = None
    for line in _unfolded(lines):
        if (found := _PROPERTY.match(line.lstrip("\ufeff"))) is None:
            continue
        name, parameters = found["name"].upper(), (found["parameters"] or "").upper()
        if name == "BEGIN":
            if card:
                yield _row(card)
            card = {}
        elif name == "END" and card is not None:
            yield _row(card)
            card = None
        elif card is not None and name in _USED and len(card.setdefault(name, [])) < _MAX_VALUES:
            card[name].append(((found["item"] or "") + parameters, _decoded(found["value"], parameters)))
    if card is not None:
        raise Invalid("the vCard file is incomplete: its last card has no END:VCARD", hint="export it again")


def _unfolded(lines: Iterable[str]) -> Iterator[str]:
    current, soft_break, old = "", False, False
    for raw in lines:
        line = raw.rstrip("\r\n")
        if soft_break:
            current = current.removesuffix("=") + line
        elif line[:1] in (" ", "\t"):
            current += line if old else line[1:]  # version 2.1 folds at a space and keeps it
        else:
            yield current
            current = line
            old = line.strip().endswith("2.1") if line.upper().startswith("VERSION") else old
        soft_break = line.endswith("=") and "QUOTED-PRINTABLE" in current.partition(":")[0].upper()
        current = current[:_MAX_LINE]
    yield current


def _decoded(value: str, parameters: str) -> str:
    if "QUOTED-PRINTABLE" not in parameters:
        return value
    data = quopri.decodestring(value.encode())
    named = re.search(r"CHARSET=([\w-]+)", parameters)
    try:
        return data.decode(named[1].replace("ISO-8859-1", "cp1252") if named and named[1][-2:] != "15" else "utf-8")
    except (LookupError, UnicodeError):
        return data.decode("cp1252", "replace")


def _row(card: _Card) -> list[str]:
    kinds = {value.lower() for name in _KINDS for value in _values(card, name)}
    if "group" in kinds:
        return []
    family, given, middle, *_ = [*_parts(_first(card, "N")), "", "", ""]
    name = _vcard_text(_first(card, "FN")) or " ".join(filter(None, (given, middle, family)))
    emails = [_vcard_text(each) for each in _values(card, "EMAIL")] or [""]
    phones = [_vcard_text(each).removeprefix("tel:").replace(";ext=", " x") for each in _values(card, "TEL")] or [""]
    role = _vcard_text(_first(card, "TITLE") or _first(card, "ROLE"))
    company = _parts(_first(card, "ORG"))[0]
    return [
        name,
        emails[0],
        phones[0],
        company,
        role,
        _first(card, "LANG"),
        ", ".join(emails[1:]),
        "; ".join(phones[1:]),
        "yes" if kinds & {"org", "company"} else "",
    ]


def _values(card: _Card, name: str) -> list[str]:
    """The values of a property, the preferred one first, without fax numbers."""
    found = [each for each in card.get(name, ()) if each[1].strip() and ("FAX" not in each[0] or "VOICE" in each[0])]
    faxes = tuple(item for item, label in card.get("X-ABLABEL", ()) if item and "fax" in label.lower())
    found = [each for each in found if not each[0].startswith(faxes)]
    return [value.strip() for _, value in sorted(found, key=lambda each: _preference(each[0]))]


def _preference(parameters: str) -> int:
    found = re.search(r"PREF(?:=(\d{1,3}))?", parameters)
    return int(found[1] or 1) if found else 101


def _first(card: _Card, name: str) -> str:
    return next(iter(_values(card, name)), "")


def _parts(value: str) -> list[str]:
    return [_vcard_text(part) for part in re.split(r"(?<!\\);", value)]


def _vcard_text(value: str) -> str:
    return " ".join(re.sub(r"\\(.)", lambda found: " " if found[1] in "nN" else found[1], value).split())


def workbook_rows(file: IO[bytes], notes: list[str]) -> Iterator[list[str]]:
    """The rows of the first visible sheet that has known column names. ``notes`` receives the choice of the sheet."""
    import openpyxl  # noqa: PLC0415 - slow to import

    with zipfile.ZipFile(file) as archive:
        if sum(each.file_size for each in archive.infolist()) > MAX_UNPACKED_BYTES:
            raise Invalid(f"the workbook is larger than {MAX_UNPACKED_BYTES // 2**20} MiB unpacked", hint=SAVE_AS_CSV)
    warnings.filterwarnings("ignore", module="openpyxl")  # about styles and extensions, which are not read
    try:
        book = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
        sheets = [sheet for sheet in book.worksheets if sheet.sheet_state == "visible"][:_MAX_SHEETS]
        chosen = next((sheet for sheet in sheets if _has_header(sheet)), sheets[0])
        if len(sheets) > 1:
            notes.append(f"The workbook has {len(sheets)} sheets. Only sheet {sheets.index(chosen) + 1} is read.")
        table, fields = _rows(chosen), _dynamics_fields(book)
        yield [fields.get(cell.strip(), cell) for cell in next(table, [])]
        yield from table
    except Exception as error:  # a damaged workbook causes errors of many classes in the library
        raise Invalid("the Excel workbook is damaged and cannot be read", hint=SAVE_AS_CSV) from error


def _dynamics_fields(book: Any) -> dict[str, str]:
    """Adds the technical name to column names in unknown languages: "Miasto" gives "Miasto {address1_city}".

    Dynamics keeps these names in a hidden sheet, as "account:checksum:name=Nazwa&address1_city=Miasto".
    """
    hidden = [sheet for sheet in book.worksheets if sheet.sheet_state != "visible"][:_MAX_SHEETS]
    texts = [cell for sheet in hidden for cell in next(_rows(sheet), [])[:1] if re.match(r"\w+:[^:]*:\w+=", cell)]
    return {
        title.strip(): f"{title.strip()} {{{field}}}"
        for field, title in parse_qsl(texts[0][: 2**15].split(":", 2)[2] if texts else "")[3:]  # after its own columns
        if column_names.known_names([field]) and not column_names.known_names([title])
    }


def _has_header(sheet: Any) -> bool:
    return any(column_names.known_names(row) > 1 for row in islice(_rows(sheet), table_layout.HEAD_ROWS))


def _rows(sheet: Any) -> Iterator[list[str]]:
    sheet.reset_dimensions()  # some programs write wrong ones
    width = 0
    for row in islice(sheet.iter_rows(), _MAX_ROWS):
        cells = [_cell_text(cell.value, cell.number_format or "") if cell.value is not None else "" for cell in row]
        while cells and not cells[-1]:
            cells.pop()
        width = min(max(width, len(cells)), 2)  # a row of one cell could count as a footer
        yield cells + [""] * (width - len(cells)) if cells else []


def _cell_text(value: object, number_format: str) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, datetime) and value.time() != time.min:
        return value.isoformat(" ", "seconds")
    if isinstance(value, date):
        return (value.date() if isinstance(value, datetime) else value).isoformat()
    if not isinstance(value, (int, float)):
        return str(value).replace("_x000D_", "")
    if abs(value) >= 10**15:  # Excel keeps 15 digits
        return f"{value:.5E}"
    if value == int(value):
        text = str(int(value)).zfill(len(number_format) if re.fullmatch("0+", number_format) else 0)
    else:
        text = f"{value:.15g}"
        text += "0" if re.fullmatch(r"-?\d+\.\d{3}", text) else ""  # 1.234 could also mean 1234
    sign = re.search(r"[€£¥]|(?<!\[)\$", number_format)
    return f"{text} {sign[0]}" if sign else text
