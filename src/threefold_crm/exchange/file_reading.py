"""Opens an uploaded file: recognises its format, checks the limits, and converts other formats to CSV."""

from __future__ import annotations

import csv
import io
import re
import tempfile
import zipfile
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import IO, Final

from threefold_crm.exchange import (
    column_names,
    csv_reading,
    file_kinds,
    text_encoding,
    ticket_columns,
    ticket_reading,
    vcard_reading,
    workbook_reading,
)
from threefold_crm.exchange.csv_reading import Sheet
from threefold_crm.model.errors import Invalid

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


@dataclass(frozen=True, slots=True)
class OpenedFile:
    """A file as CSV. ``source``: the program or format that it comes from, if known. ``rows``: an estimate."""

    file: IO[bytes]
    sheet: Sheet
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
        file, encoding, delimiter = _as_csv(workbook_reading.rows(file, notes)), "utf-8", ","
    else:
        encoding, guessed = text_encoding.detect(file, encoding)
        if guessed:
            notes.append(f"The file is not UTF-8 and is read as {encoding}. Check the accented letters.")
        if _is_vcard(file, encoding):
            file = _as_csv(vcard_reading.rows(csv_reading.lines(file, encoding)))
            encoding, delimiter, source = "utf-8", ",", "vCard"
    sheet = csv_reading.open_sheet(file, encoding, delimiter)
    rows = csv_reading.count_rows(file, sheet)
    first = sample(file, sheet)
    if not source and file_kinds.held(sheet.header) == "tickets":
        source = ticket_columns.source_of(sheet.header)
    elif not source:
        source = column_names.source_of(sheet.header, first)
    return OpenedFile(file, sheet, source, rows, first, notes)


def sample(file: IO[bytes], sheet: Sheet) -> list[list[str]]:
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
