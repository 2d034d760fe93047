"""Converts one sheet of an Excel workbook (.xlsx) to the rows of a table. Formulas give their stored results."""

from __future__ import annotations

import re
import warnings
import zipfile
from collections.abc import Iterator
from datetime import date, datetime, time
from itertools import islice
from typing import IO, Any, Final
from urllib.parse import parse_qsl

from threefold_crm.exchange import column_names, table_layout
from threefold_crm.model.errors import Invalid

MAX_UNPACKED_BYTES: Final = 100 * 2**20  # the library holds the shared texts of a workbook in memory
SAVE_AS_CSV: Final = "open it in the spreadsheet program and save it as 'CSV UTF-8'"
_MAX_SHEETS: Final = 20
_MAX_ROWS: Final = 2**20  # of Excel


def rows(file: IO[bytes], notes: list[str]) -> Iterator[list[str]]:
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
        cells = [_text(cell.value, cell.number_format or "") if cell.value is not None else "" for cell in row]
        while cells and not cells[-1]:
            cells.pop()
        width = min(max(width, len(cells)), 2)  # a row of one cell could count as a footer
        yield cells + [""] * (width - len(cells)) if cells else []


def _text(value: object, number_format: str) -> str:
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
