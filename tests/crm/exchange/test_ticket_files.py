"""What a file holds, the spellings of times, and the limits of JSON and XML exports."""

from __future__ import annotations

import io
import json
import zipfile

import pytest

from threefold_crm.exchange import file_kinds, file_reading, import_kinds, ticket_reading
from threefold_crm.exchange.import_values import RowFormat
from threefold_crm.exchange.ticket_values import TicketReader
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import RECORD_TYPES

TICKET = json.dumps({"id": 1, "subject": "Leak", "requester_id": 3, "description": "ü" * 900}, ensure_ascii=False)


@pytest.mark.parametrize(
    ("kind", "header", "other"),
    [
        ("deals", "Id,Requester,Subject,Status", "tickets"),
        ("contacts", "Deal Name,Amount,Contact Name,Email", "deals"),
        ("contacts", "Name,SKU,Price", "products"),
        ("contacts", "Name,Industry,Employees,Phone", "companies"),
        ("contacts", "Company name,Website,Email", "companies"),
        ("contacts", "Account Name,Main Phone,Address 1: City", "companies"),
        ("contacts", "Nom,Référence interne,Prix de vente", "products"),
        ("contacts", "Name,Company,City", ""),
        ("contacts", "Name,Email,Company,Topic,Annual Revenue", ""),
        ("contacts", "Name,Email,Order number,Date", ""),
        ("contacts", "Name,Email,Lineitem quantity,Total", "orders"),
        ("accounts", "Name,Email,Job title", "contacts"),
        ("queries", "First name,Last name,Title,Email", "contacts"),
        ("queries", "Subject,Status,Priority,Due Date", "tasks"),
        ("contacts", "Subject,Direction,Duration,Contact Name", "calls"),
        ("contacts", "Subject,Start Date,End Date,Location", "calendar entries"),
        ("contacts", "Invoice Number,Customer,Email,Invoice Date,Total", "invoices"),
        ("products", "Order ID,Order Date,Name,SKU,Price", "orders"),
        ("contacts", "Note Title,Note Content,Contact", "notes"),
        ("contacts", "Name,Title,Email,Status,Priority,Notes", ""),
        ("contacts", "Name,Email,Subject,Message", ""),
        ("contacts", "Name,Email,Stage,Amount,Close date", ""),
        ("contacts", "Ticket ID,First name,Last name,Email,Status", ""),
        ("contacts", "Contact,Company,Industry,Employees,Email", ""),
        ("contacts", "Name,Email,Total Orders,Last order date", ""),
        ("accounts", "Name,Contact person,Job title,Email", ""),
        ("accounts", "Company,First name,Last name,Email", ""),
        ("deals", "Name,Stage,Amount,Order number", ""),
        ("deals", "Title,Company,Industry,Value", ""),
        ("products", "Bestellnummer,Name,Preis", ""),
    ],
)
def test_what_a_file_holds(kind: str, header: str, other: str) -> None:
    names = header.split(",")
    fields = [each.field for each in import_kinds.propose(RECORD_TYPES[kind], names, [])]
    assert file_kinds.other_kind(kind, names, fields) == other


@pytest.mark.parametrize(
    "text",
    [
        "2025-03-24T02:30:00.000+0000",
        "2025/03/24 08:00:00 +0530",
        "24.03.25 3:30",
        "Mon Mar 24 03:30:00 2025",
        "24/Mar/25 3:30 AM",
        "Mon, 24 Mar, 2025 at 3:30 AM",
        "March 23, 2025 10:30 PM EDT",
        "1742783400000",
        "45740.1458333",
    ],
)
def test_spellings_of_a_time(text: str) -> None:
    reading = RowFormat(RECORD_TYPES["queries"], ["Created"], ["created_at"], options={"zone": "Europe/Berlin"})
    assert str(TicketReader(reading, "").read(2, [text])[0]["created_at"]) == "2025-03-24 02:30:00+00:00"


@pytest.mark.parametrize(("cell", "private"), [("No", True), ("0", True), ("Internal", True), ("Public", False)])
def test_only_a_clear_visibility_makes_a_message_public(cell: str, private: bool) -> None:
    reading = RowFormat(RECORD_TYPES["queries"], ["Visibility"], ["private"])
    assert TicketReader(reading, "").read(2, [cell])[0]["private"] is private


def test_the_address_of_another_person_is_not_the_customer() -> None:
    header = ["Request participants", "Customer success manager", "Requester CC", "Requested by"]
    columns = import_kinds.propose(RECORD_TYPES["queries"], header, [["a@x.example"] * 4])
    assert [each.field for each in columns] == ["", "", "", "email"]


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("Id,Subject,Status,Priority,Created at,Requester,Replies", "Solved,Urgent,2"),
        ("Case Number,Case Title,Status,Priority,Created On,Customer,Subject", "Resolved,Urgent,Default Subject"),
        ("Anfragenummer,Anfragetitel {title},Status,Priorität,Erstellt am,Kunde,Betreff", "Gelöst,Dringend,Standard"),
        (
            "Ticketnummer,Titel,Stufe,Priorität,Erstellt am,Partnername,Unternehmen,Letzte Aktualisierung der Stufe",
            "Erledigt,Sehr hoch,Ours",
        ),
        ("Numéro de ticket,Intitulé,Étape,Priorité,Créé le,Nom du partenaire,Créé par", "Terminé,Très haute,1"),
        ("Número de ticket,Título,Etapa,Prioridad,Creado en,Nombre de la empresa,Estado Kanban", "Hecho,Muy alta,"),
        ("Vraagnummer,Titel,Fase,Prioriteit,Aangemaakt op,Relatienaam,Bedrijf,Kanban fase", "Gedaan,Zeer hoog,Ours"),
        ("Numero Ticket,Titolo,Fase,Priorità,Creato il,Nome partner,Note", "Fatto,Molto alta,3.0"),
    ],
)
def test_columns_of_tickets_in_translations(header: str, cells: str) -> None:
    names, (status, priority, last) = header.split(","), cells.split(",")
    row = ["7", "Leak", status, priority, "2025-03-24 10:00", "Anna Berg", last, ""][: len(names)]
    kind = import_kinds.recognised(names, [row])
    fields = [each.field for each in import_kinds.propose(kind, names, [row])]
    assert fields[1:7] == ["subject", "status", "priority", "created_at", "full_name", ""]
    values, _ = TicketReader(RowFormat(kind, names, fields, options={"zone": "UTC"}), "").read(2, row)
    assert (values["number"], values["status"], values["priority"]) == ("7", "answered", "1")


@pytest.mark.parametrize(
    ("header", "fields"),
    [
        ("Topic,Subject,Partner,Requester", ",subject,,full_name"),
        ("Thema,Partner", "subject,full_name"),
        ("Betreff,Anfrage", "subject,"),
        ("Caso,Asunto", "number,subject"),
        ("short_description,caller_id,Created by", "subject,full_name,"),
        ("Summary,Created By,Organization Name", "subject,full_name,account"),
        ("Title,Requester - Requester,Opening Date", "subject,full_name,created_at"),
    ],
)
def test_a_word_of_several_meanings_does_not_replace_a_value(header: str, fields: str) -> None:
    columns = import_kinds.propose(RECORD_TYPES["queries"], header.split(","), [])
    assert ",".join(each.field for each in columns) == fields


def test_the_summary_of_freshdesk_is_an_internal_note() -> None:
    columns = import_kinds.propose(RECORD_TYPES["queries"], ["Subject", "Summary"], [["Leak", "Own fault"]])
    assert [each.field for each in columns] == ["subject", "note"]


def test_a_list_is_read_across_blocks() -> None:
    opened = file_reading.open_file(io.BytesIO(f"[{','.join([TICKET] * 700)}]".encode()))
    with opened.file:
        assert opened.rows == 700


@pytest.mark.parametrize(
    ("text", "said"),
    [
        pytest.param(f"{TICKET}\n{TICKET[:40]}", "incomplete or damaged", id="cut"),
        pytest.param('[{"name": "Ann"}]', "without tickets", id="people"),
        pytest.param('{"a":' * 100_000, "without tickets", id="deep"),
        pytest.param('<?xml version="1.0"?><!DOCTYPE a [<!ENTITY b "c">]><a>&b;</a>', "without tickets", id="entity"),
    ],
)
def test_other_files_are_refused(text: str, said: str) -> None:
    with pytest.raises(Invalid, match=said):
        file_reading.open_file(io.BytesIO(text.encode()))


def test_limits() -> None:
    with pytest.raises(Invalid, match="larger than 16 MiB"):
        file_reading.open_file(io.BytesIO(b'{"a": "' + b"x" * ticket_reading.MAX_VALUE_BYTES))
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for number in range(ticket_reading.MAX_FILES + 1):
            archive.writestr(f"Tickets{number}.xml", "")
    with pytest.raises(Invalid, match="more than 2,000 files"):
        file_reading.open_file(file)
