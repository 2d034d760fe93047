"""Variants of ordinary files, from their bytes to the values of their rows."""

from __future__ import annotations

import io
from typing import Any

import pytest

from threefold_crm.exchange import column_mapping, csv_reading, file_reading, import_cells
from threefold_crm.exchange.import_values import RowConverter, RowFormat, needs_survey, survey
from threefold_crm.model.record_types import RECORD_TYPES


def read(kind: str, file: str | bytes) -> tuple[list[dict[str, Any]], list[str]]:
    """The values of each record with its errors under "faults", and the notes."""
    opened = file_reading.open_file(io.BytesIO(file.encode() if isinstance(file, str) else file))
    columns = column_mapping.propose(RECORD_TYPES[kind], opened.sheet.header, opened.sample)
    reading = RowFormat(RECORD_TYPES[kind], opened.sheet.header, [each.field for each in columns])
    cells = (row.cells for row in csv_reading.rows(opened.file, opened.sheet) if not row.passed and not row.error)
    reader = RowConverter(reading, survey(reading, cells) if needs_survey(reading) else {})
    rows = [reader.read(row.number, row.cells) for row in csv_reading.rows(opened.file, opened.sheet) if not row.passed]
    return [{**values, "faults": [each.what for each in faults]} for values, faults in rows], list(+reader.notes)


def only(kind: str, file: str | bytes) -> dict[str, Any]:
    (row,), _ = read(kind, file)
    assert row["faults"] == []
    return row


@pytest.mark.parametrize(
    ("file", "name"),
    [
        ("Name;Vorname\nJansen;Jan", "Jan Jansen"),
        ("Name;Vorname\nJan Jansen;Jan", "Jan Jansen"),
        ("Vorname;Nachname;Name\nJan;Jansen;Einkäufer", "Jan Jansen"),
        ("Name,Surname\nAnna,Berg", "Anna Berg"),
        ("Voornaam,Achternaam,Partner\nBo,Lind,Pia Lind", "Bo Lind"),
        ("ContactName,FirstName,LastName\nNordwind Ltd,Ana,Berg", "Ana Berg"),
        ("First Name,Last Name,Email\n,,a@x.example", "a@x.example"),
        ("Name,Surname\nAnna Berg,Berg", "Anna Berg"),
        ("Full name,First name\nBob Smith,Robert", "Bob Smith"),
        ("Voornaam;Tussenvoegsel;Achternaam\nJan;van der;Berg", "Jan van der Berg"),
        ("Förnamn;Efternamn\nÅsa;Öberg".encode("cp1252"), "Åsa Öberg"),
        ("Imię;Nazwisko\nŁukasz;Żółć".encode("cp1250"), "Łukasz Żółć"),
        ("Имя;Фамилия\nИван;Петров".encode("cp1251"), "Иван Петров"),  # noqa: RUF001
        ("Name,Email\rJörg,j@x.example".encode("mac-roman"), "Jörg"),
        ("'Name','Email'\n'Anna Berg','a@x.example'", "Anna Berg"),
        ('Nom complet,E-mail\n"Azur SARL, Luc Roy",luc@x.example', "Luc Roy"),
        ('Name,Email\n"Roy, Jean Luc",luc@x.example', "Roy, Jean Luc"),
        ("Name,Email\n«Anna Berg»,a@x.example", "Anna Berg"),
        ("Customers\nExported by,bob@x.example\n\nName,Email\nAnna Berg,a@x.example", "Anna Berg"),
    ],
)
def test_names(file: str | bytes, name: str) -> None:
    assert only("contacts", file)["full_name"] == name


def test_a_last_name_alone_is_a_part_of_a_name() -> None:
    assert only("contacts", "Name;Vorname;E-Mail\nBerg;;a@x.example")["name_is"] == "part"


def test_a_name_beside_a_contact_person_is_a_question() -> None:
    columns = column_mapping.propose(RECORD_TYPES["contacts"], ["Name", "Ansprechpartner"], [["Acme GmbH", "Anna"]])
    assert [each.question for each in columns] == ["full_name", "full_name"]


@pytest.mark.parametrize(
    ("column", "cell"),
    [
        ("Phone (fax)", "030 123456"),
        ("Emergency phone", "+49 30 123456"),
        ("VAT", "0123456789"),
        ("Email (Owner)", "bob@x.example"),
        ("Sales rep email", "bob@x.example"),
        ("Phone", "<NA>"),
        ("Phone", "k.A."),
        ("Phone", "ask Tom"),
        ("Phone", "20095 Hamburg"),
        ("Privat: PLZ", "20095"),
        ("Privat", "Hauptstr. 12"),
        ("CEP", "01310-100"),
        ("Asst Phone", "040 5550198"),
        ("Telefone do assistente", "011 5550198"),
        ("Guardian phone", "040 5550198"),
        ("Person1Email", "bob@x.example"),
        ("Phone (PA)", "040 5550198"),
        ("Telefon (Assistenz)", "040 5550198"),
        ("Steuernummer", "012/345/67890"),
        ("Phone", "SW1A 1AA"),
    ],
)
def test_values_that_are_not_the_contacts_own(column: str, cell: str) -> None:
    assert not {"email", "phone"} & set(only("contacts", f"Name,{column}\nAnna,{cell}"))


def test_a_column_that_may_be_of_another_person_fills_no_gap_and_is_asked_about() -> None:
    header = ["Name", "Email", "Phone", "Guardian email", "Guardian phone"]
    columns = column_mapping.propose(RECORD_TYPES["contacts"], header, [["Anna", "", "", "g@x.example", "040 5550198"]])
    assert [(each.field, each.question) for each in columns[3:]] == [("", ""), ("", "phone")]


@pytest.mark.parametrize(
    ("column", "cell"),
    [
        ("Organization Name", "Accounts::::Birch Marine"),
        ("Company", "Accounts::::accountname====Birch Marine"),
        ("Company", "12;#Birch Marine"),
        ("Organização - Nome", "Birch Marine"),
        ("Nome organizzazione", "Birch Marine"),
        ("Default Address Company", "Birch Marine"),
    ],
)
def test_the_company_has_only_its_name(column: str, cell: str) -> None:
    assert only("contacts", f"Name,{column}\nAnna,{cell}")["account"] == "Birch Marine"


@pytest.mark.parametrize("cell", ["-104", "2020-01-02", "#¡VALOR!", "#ЗНАЧ!"])
def test_phone_numbers_that_a_spreadsheet_has_changed(cell: str) -> None:
    (row,), _ = read("contacts", f"Name,Phone,Email\nAnna,{cell},a@x.example")
    assert "spreadsheet" in row["faults"][0]


@pytest.mark.parametrize(
    "line",
    [
        "Total records: 1",
        "Count: 1",
        "Total (all),,4",
        "Summe Mitarbeiter,,4",
        "Average,,4",
        "Stand: 01.02.2026,,",
        "Report run by anna@x.example on 2026-01-01",
        "Report generated 2026-01-01 10:00",
        "*** End ***",
        "-----,-----,---",
    ],
)
def test_last_lines_of_reports(line: str) -> None:
    assert only("accounts", f"Name,City,Employees\nTotal Energies,,4\n{line}")["name"] == "Total Energies"


@pytest.mark.parametrize(
    "file",
    [
        "SKU,Name,Amount,Price per unit\nA,Hammer,3,19.99",
        "Title,Variant SKU,Variant Price,Variant Compare At Price\nHammer,A,19.99,25",
        "Artikelnr.;Bezeichnung;VK;EK\nA;Hammer;19,99;4",
        "SKU,Name,Price\nA,Hammer,19.989999999999998",
    ],
)
def test_prices(file: str) -> None:
    assert only("products", file)["price_cents"] == 1999


def test_a_deal_that_is_not_won_and_an_amount_in_thousands() -> None:
    row = only("deals", "Name,Company,Value (k€),Stage\nPumps,Acme,12,Not won")
    assert (row["stage"], row.get("value_cents")) == ("lost", None)


@pytest.mark.parametrize("country", ["Germany (DE)", "DE - Germany"])
def test_a_country_with_its_code(country: str) -> None:
    assert only("accounts", f"Name,Country\nAcme,{country}")["country"] == "DE"


@pytest.mark.parametrize("text", ["«Acme»", "<NA>", "k.A.", "#¡VALOR!"])
def test_texts_that_an_import_cleans_come_back_from_an_export(text: str) -> None:
    assert import_cells.clean(import_cells.escape(text)) == text


@pytest.mark.parametrize(
    ("customer", "account"), [("Azur, Luc Roy", "Azur"), ("Azur, Bleu et Fils",) * 2, ("Roy, Luc & Fils",) * 2]
)
def test_a_deal_of_odoo_belongs_to_the_company_of_its_customer(customer: str, account: str) -> None:
    header, columns = ["Opportunity", "Customer", "Email"], ["name", "account", "contact"]
    reader = RowConverter(RowFormat(RECORD_TYPES["deals"], header, columns, source="Odoo"), {})
    values, _ = reader.read(2, ["Desks", customer, "luc@x.example"])
    assert values["account"] == account
