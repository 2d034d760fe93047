"""Files as other programs write them: formats, encodings, delimiters, titles, footers and malformed rows."""

from __future__ import annotations

import codecs
import io
import zipfile
from datetime import date

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.crm.import_files import table, workbook
from threefold_crm.exchange import csv_reading, file_reading, import_cells
from threefold_crm.exchange.table_layout import TableRow
from threefold_crm.model.crm_errors import Invalid

TABLE = "name,city\nMüller,Köln\n"


def read(data: bytes | str, encoding: str = "") -> tuple[tuple[str, ...], list[TableRow]]:
    opened = file_reading.open_file(io.BytesIO(data.encode() if isinstance(data, str) else data), encoding)
    with opened.file:
        return opened.sheet.header, list(csv_reading.rows(opened.file, opened.sheet))


def records(data: bytes | str, encoding: str = "") -> list[list[str]]:
    return [row.cells for row in read(data, encoding)[1] if not row.passed]


def archive(name: str) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as packed:
        packed.writestr(name, "x")
    return out.getvalue()


@pytest.mark.parametrize(
    ("data", "encoding"),
    [
        *((TABLE.encode(name), "") for name in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        (TABLE.encode("utf-8-sig"), "cp1252"),  # the byte order mark has priority
        (TABLE.encode("utf-16-le"), "utf-16"),
        (TABLE.encode("cp1252"), "latin-1"),
        (TABLE.replace("\n", "\r\n"), ""),
        (TABLE.replace("\n", "\r"), ""),
        *((TABLE.replace(",", delimiter), "") for delimiter in ";\t|"),
        ('"name","city, or town"\n' + TABLE[10:], ""),
        ("Name, Vorname;Ort\nMüller;Köln\n", ""),
        ('name, city\n "Müller" , "Köln" \n', ""),
        ("“name”,“city”\n„Müller“, “Köln”\n", ""),
        ("sep=|\r\nname|city\r\nMüller|Köln\r\n", ""),
        ("Customers, all of them\n\nname;city\nMüller;Köln\n", ""),
        ("Company,\nReport of 2026,\nname,city\nMüller,Köln\n", ""),
    ],
)
def test_common_encodings_and_layouts_are_read(data: bytes | str, encoding: str) -> None:
    assert records(data, encoding) == [["Müller", "Köln"]]


@pytest.mark.parametrize(
    ("page", "names"),
    [
        ("cp1252", "Jörg Müller"),
        ("cp1252", "O\u2019Neil,Zoë Lefèvre,José Muñoz,Søren Ågård,12 €"),
        ("cp1250", "Łukasz Wałęsa,Michał Dąbrowski"),
        ("cp1250", "Jiří Dvořák,Tomáš Němec"),
        ("cp1254", "Ayşe Yılmaz,Çağlar Doğan"),  # noqa: RUF001
        ("cp1251", "Иван Петров"),
        ("cp1253", "Γιώργος Παπαδόπουλος,Μαρία Νικολάου,Κωνσταντίνος Γεωργίου"),
        ("cp932", "山田太郎,さとう はなこ,株式会社サンプル"),
        ("mac-roman", "Jörg Müller,Jürgen Schäfer"),
        ("cp850", "Jörg Müller,Jürgen Schäfer"),
    ],
)
def test_code_pages_are_recognised(page: str, names: str) -> None:
    rows = [[name, "x"] for name in names.split(",")]
    assert records(table([["Name", "City"], *rows]).encode(page)) == rows


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "empty"),
        (codecs.BOM_UTF8 + b" \n\n", "empty"),
        ("name\nMüller\nKöln\n".encode() + b"M\xfcller\n", "not valid utf-8: byte FC in line 4"),
        (b"name,city\nA\0B,C\n", "line 2 contains a NUL"),
        (codecs.BOM_UTF16_LE + b"n\0a", "not valid utf-16"),
        (b"name" + b"," * 2000, "2,000 columns"),
        pytest.param(b"name\n" + b"x" * 2**21, "line 2 is longer", id="long line"),
        (b"\x89PNG\r\n\x1a\n\0\0", "a picture"),
        (b"%PDF-1.7\n", "a PDF"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1", r"\.xls"),
        (b"<html><table>", "a web page"),
        pytest.param(archive("content.xml"), r"\.ods", id="ods"),
        pytest.param(archive("contacts.csv"), "a ZIP archive", id="zip"),
        pytest.param(archive("xl/workbook.xml"), "workbook is damaged", id="xlsx"),
        (b"BEGIN:VCARD\nFN:A\n", "incomplete"),
    ],
)
def test_other_files_are_refused_with_the_reason(data: bytes, message: str) -> None:
    with pytest.raises(Invalid, match=message) as raised:
        read(data)
    assert raised.value.hint


def test_rows_are_numbered_as_in_a_spreadsheet_and_a_wrong_quote_spoils_one_row() -> None:
    _, rows = read('name,city\n"two\nlines",X\n\nshort\n , \n1,2,3\n"open,Y\nok,fine,,\n"A"B,C\nlast,Z\n')
    assert [(row.number, row.passed or row.error[:11] or row.cells) for row in rows] == [
        (2, ["two\nlines", "X"]),
        (3, "blank row"),
        (4, ["short", ""]),
        (5, "blank row"),
        (6, "has 3 cells"),
        (7, "has a quote"),
        (8, "has 4 cells"),
        (9, "has a quote"),
        (10, ["last", "Z"]),
    ]


@pytest.mark.parametrize(
    ("tail", "passed"),
    [
        ('\n"Grand Totals (1 records)"\n"Confidential Information - Do Not Distribute"', ["total", "footer"]),
        (",\nAll accounts,\nCopyright (c) 2026 Somebody,\nAcme Inc.,", ["footer"] * 3),
        ("Acme Total,5\nBolt,1\nBolt,2\nSumme Bolt,3\nCarl,1\nCarl Total,7", ["subtotal", "", "", "subtotal", "", ""]),
        ("Total Energies,9\nTotal Energies Ergebnis,9", ["", "subtotal"]),
        ("5,Grand Total\n```", ["total"]),
        ('Summe,"1.250,00 €"', ["total"]),
        ("Name,Employees\nLast Ltd,", ["repeats the column names", ""]),
        ("Total,Paris\nTotal Quality Ltd,\n,\nLast Ltd,", ["", "", ""]),
    ],
)
def test_totals_and_footers_are_no_records(tail: str, passed: list[str]) -> None:
    _, rows = read(f"Name,Employees\nAcme,5\n{tail}\n")
    assert [row.passed for row in rows[1:] if row.passed != "blank row"] == passed


def test_a_delimiter_at_the_end_of_every_row_is_accepted() -> None:
    _, rows = read("Name,City\nAcme,Bonn,\nBolt,Ulm,\nWren, Inc,,\n")
    assert [row.error for row in rows] == ["", "", "has 4 cells, the header has 2"]


def test_a_file_without_column_names_keeps_its_first_row() -> None:
    header, rows = read("Anna,anna@example.com\nBen,ben@example.com\n")
    assert (header, [row.number for row in rows]) == (("", ""), [1, 2])


def test_too_many_rows_are_refused_when_the_file_is_opened() -> None:
    head, row = b"Name,Notes\r\n", b'A,"two\nlines"\r\n'
    full = head + row * csv_reading.MAX_ROWS + b",\r\n\r\n"
    assert file_reading.open_file(io.BytesIO(full)).rows == csv_reading.MAX_ROWS
    with pytest.raises(Invalid, match="more than 500000 rows"):
        file_reading.open_file(io.BytesIO(full + b"B,last"))


def test_a_workbook_gives_its_first_table_with_exact_numbers() -> None:
    data = workbook([["Read me"]], [["Name", "Phone", "Price", "Day"], ["A", 493012345678, 1.125, date(2026, 3, 4)]])
    assert records(data) == [["A", "493012345678", "1.1250", "2026-03-04"]]


def test_vcards_of_all_versions_are_read() -> None:
    cards = (
        "BEGIN:VCARD\nVERSION:2.1\nN;CHARSET=UTF-8;ENCODING=QUOTED-PRINTABLE:M=C3=BC=\nller;J=C3=B6rg;;;\n"
        "TEL;FAX:1\nTEL;CELL:+49 170 1\nORG;CHARSET=Windows-1252;QUOTED-PRINTABLE:S=F6hne\nEND:VCARD\n"
        "BEGIN:VCARD\nVERSION:3.0\nFN:Ada Love\n lace\nORG:Smith\\, Jones;Sales\nitem1.EMAIL;type=HOME:b@x.example\n"
        "EMAIL;TYPE=WORK,PREF:a@x.example\nPHOTO;ENCODING=b:AAAA\n BBBB\nTITLE:Buyer\nEND:VCARD\n"
        'BEGIN:VCARD\nVERSION:4.0\nFN:Bo\nTEL;VALUE=uri;TYPE="voice,home":tel:+1-555-0100\nLANG:fr\nEND:VCARD\n'
    )
    assert [row[:6] for row in records(cards.replace("\n", "\r\n"))] == [
        ["Jörg Müller", "", "+49 170 1", "Söhne", "", ""],
        ["Ada Lovelace", "a@x.example", "", "Smith, Jones", "Buyer", ""],
        ["Bo", "", "+1-555-0100", "", "", "fr"],
    ]


@given(st.lists(st.lists(st.text(alphabet='ab ,;"\n\rü“”'), min_size=3, max_size=3)))
def test_written_tables_are_read_back(rows: list[list[str]]) -> None:
    rows = [[f"{at}", *(f"x{cell}" for cell in row)] for at, row in enumerate(rows)]
    assert records(table([["id", "name", "city", "country"], *rows])) == rows


@pytest.mark.parametrize(
    ("cell", "text"),
    [('="007"', "007"), ("NULL", ""), ("N/A", ""), ("Null", "Null"), ("a\u200b", "a"), ("JÃ¶rg", "Jörg"), ("'t", "'t")],
)
def test_cells_are_cleaned(cell: str, text: str) -> None:
    assert import_cells.clean(cell) == text


@given(st.lists(st.sampled_from([*"'=+-@\t a01.“”\u200b", "NULL", "#REF!", '="', "Ã¶"]), max_size=6).map("".join))
def test_exported_text_is_no_formula_and_comes_back_the_same(text: str) -> None:
    text = text.strip()
    assert import_cells.clean(import_cells.escape(text)) == text
    assert import_cells.clean(import_cells.escape_raw(text)) == import_cells.clean(text)
    for cell in (import_cells.escape(text), import_cells.escape_raw(text)):
        assert not cell.lstrip().startswith(("=", "+", "-", "@"))
