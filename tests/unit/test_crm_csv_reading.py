"""CSV files as other programs write them: encodings, delimiters and malformed rows. No guess changes data."""

from __future__ import annotations

import codecs
import csv
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.crm.exchange.csv_reading import (
    CsvLimits,
    RowError,
    escape_formula,
    map_columns,
    open_sheet,
    rows,
    unescape_formula,
)
from threefold.crm.model.errors import Invalid

TABLE = "name,city\nMüller,Köln\n"


@pytest.mark.parametrize(
    ("data", "encoding"),
    [
        (TABLE.encode(), ""),
        (codecs.BOM_UTF8 + TABLE.encode(), ""),
        (codecs.BOM_UTF8 + TABLE.encode(), "cp1252"),  # the byte order mark has priority
        (TABLE.encode("utf-16"), ""),
        (codecs.BOM_UTF16_BE + TABLE.encode("utf-16-be"), ""),
        (TABLE.encode("cp1252"), "cp1252"),
        (TABLE.replace("\n", "\r\n").encode(), ""),
        (TABLE.replace("\n", "\r").encode(), ""),
        (TABLE.replace(",", ";").encode(), ""),
        (TABLE.replace(",", "\t").encode(), ""),
        (('"name","city, or town"\n' + TABLE[10:]).encode(), ""),
    ],
)
def test_common_encodings_and_delimiters_are_read(data: bytes, encoding: str) -> None:
    sheet = open_sheet(data, encoding)
    assert len(sheet.header) == 2
    assert list(rows(sheet, [])) == [(2, ["Müller", "Köln"])]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "empty"),
        (codecs.BOM_UTF8 + b" \n\n", "empty"),
        (TABLE.encode("cp1252"), "not valid utf-8: byte FC in line 2"),
        (TABLE.encode("utf-16-le"), "UTF|utf|NUL"),
        (TABLE.encode("utf-32"), "UTF-32"),
        (b"name,city\nA\0B,C\n", "line 2 contains a NUL"),
        (codecs.BOM_UTF16_LE + b"n\0a", "not valid utf-16"),
        (b'name,city\n"A"B,C\n', "line 2.*closing quote"),
        (b'name,city\n"A,C\n', "not closed"),
        (b"name,name\nA,B\n", "duplicate column"),
        (b"," * 101, "100 columns"),
        (b'name\n"' + b"x" * 200_000 + b'"\n', "too long"),
        (b"\x89PNG\r\n\x1a\n\0\0", "not valid utf-8"),
    ],
)
def test_invalid_tables_are_refused_with_the_reason(data: bytes, message: str) -> None:
    with pytest.raises(Invalid, match=message) as raised:
        list(rows(open_sheet(data), []))
    assert raised.value.hint


def test_rows_are_numbered_as_in_a_spreadsheet() -> None:
    faults: list[RowError] = []
    text = 'name,city\n"two\nlines",X\n\nlast\n,\none,two,three\nok,fine,,\n'
    assert list(rows(open_sheet(text.encode()), faults)) == [
        (2, ["two\nlines", "X"]),
        (4, ["last", ""]),
        (7, ["ok", "fine"]),
    ]
    assert [(fault.row, fault.what) for fault in faults] == [(6, "has 3 cells, the header has 2")]


def test_size_rows_and_cells_are_limited() -> None:
    few = CsvLimits(size=100, rows=2, cell=5)
    with pytest.raises(Invalid, match="MiB"):
        open_sheet(b"a\n" + b"x\n" * 100, limits=few)
    with pytest.raises(Invalid, match="more than 2 rows"):
        list(rows(open_sheet(b"a\nx\ny\nz\n"), [], few))
    faults: list[RowError] = []
    assert list(rows(open_sheet(b"a,b\nx,123456\ny,1\n"), faults, few)) == [(3, ["y", "1"])]
    assert (faults[0].row, faults[0].column) == (2, "b")
    assert "123456" not in faults[0].what


@given(
    st.lists(
        st.lists(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0")), min_size=3, max_size=3)
    )
)
def test_written_tables_are_read_back(table: list[list[str]]) -> None:
    out = io.StringIO(newline="")
    csv.writer(out).writerows([["a", "b", "c"], *table])
    read = [cells for _, cells in rows(open_sheet(out.getvalue().encode()), [])]
    assert read == [cells for cells in table if any(cells)]


@given(st.text(alphabet="'=+-@\t\r a1", max_size=6))
def test_formulas_are_escaped_and_restored(cell: str) -> None:
    assert unescape_formula(escape_formula(cell)) == cell
    assert not escape_formula(cell).startswith(("=", "+", "-", "@", "\t", "\r"))
    if cell[:1] not in "'=+-@\t\r":
        assert escape_formula(cell) == cell


def test_columns_are_matched_by_name_and_each_field_once() -> None:
    words = {"email": ("email", "mail"), "full_name": ("full_name", "name")}
    assert map_columns(["E-Mail", "NAME", "Mail", "x"], words) == {"E-Mail": "email", "NAME": "full_name"}
