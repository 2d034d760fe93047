"""Columns get their fields by the meaning of their words and by their values, in several languages."""

from __future__ import annotations

import io
from datetime import date

import openpyxl
import pytest

from tests.crm.exchange.test_import_variants import only, read
from threefold_crm.exchange import column_mapping, column_names, file_reading

RECORDS: dict[str, dict[str, object]] = {
    "contacts": {
        "full_name": "Anna Berg",
        "email": "a@x.example",
        "phone": "5550101",
        "role": "Buyer",
        "account": "Acme",
    },
    "accounts": {"name": "Acme", "city": "Bonn", "country": "DE", "website": "acme.example"},
    "products": {"name": "Hammer", "sku": "H-1", "price_cents": 1250},
    "deals": {"name": "Pumps", "account": "Acme", "value_cents": 1250, "close_on": date(2026, 8, 31), "stage": "won"},
}
CELLS = {
    "contacts": "Anna Berg,a@x.example,5550101,Buyer,Acme",
    "accounts": "Acme,Bonn,Germany,acme.example",
    "products": "Hammer,H-1,12.50",
    "deals": "Pumps,Acme,12.50,2026-08-31",
}


@pytest.mark.parametrize(
    ("source", "kind", "header", "more"),
    [
        ("Dynamics", "contacts", "fullname,emailaddress1,telephone1,jobtitle,parentcustomeridname,statecode", ",0"),
        ("Dynamics", "contacts", "Name,Email,Business Phone,Job Title,Company Name,Topic,Status Reason", ",Pumps,New"),
        ("Dynamics", "accounts", "Firmenname,Adresse 1: Ort,Adresse 1: Land/Region,Website", ""),
        ("Dynamics", "accounts", "name,address1_city,address1_country,websiteurl", ""),
        ("Dynamics", "products", "Name,Product ID,List Price,Status", ",Active"),
        ("Dynamics", "deals", "Thema,Potenzieller Kunde,Gesch. Umsatz,Gesch. Abschlussdatum,Status", ",Gewonnen"),
        ("Dynamics", "deals", "name,customeridname,estimatedvalue,estimatedclosedate,statecode,actualvalue", ",1,0"),
        ("Dynamics", "deals", "Topic,Account,Actual Revenue,Actual Close Date,Status,Est. Revenue", ",Won,99"),
        ("SuiteCRM", "contacts", "Naam,E-mail,Telefoon (werk),Functieomschrijving,Relatienaam,ID", ","),
        ("SuiteCRM", "accounts", "Nom,Facturation - Ville,Facturation - Pays,Site Web,ID,Assigné à,Supprimé", ",,,0"),
        (
            "SuiteCRM",
            "accounts",
            "Nome,Cidade de Cobrança,País de cobrança,Site,ID,ID de usuário atribuído,Excluído",
            ",,,0",
        ),
        ("SuiteCRM", "deals", "Kansnaam,Relatienaam,Kansomvang,Afsluitdatum,Verkoopstadium,Valuta", ",Gewonnen,-99"),
        ("SuiteCRM", "deals", "Name,Account,Opportunity Amount,date_closed,Sales Stage,Amount", ",Closed Won,14"),
        ("Odoo", "contacts", "name,email,phone,function,parent_id,is_company,company_id", ",False,My Company"),
        ("Odoo", "contacts", "Nom complet,E-mail,Téléphone,Poste,Société associée,Est une société", ",False"),
        ("Odoo", "contacts", "Nome,E-mail,Telefono,Funzione,Azienda collegata,Addetto vendite,Attività", ",,"),
        ("Odoo", "products", "name,default_code,list_price,standard_price", ",4"),
        ("Odoo", "products", "Nome,Riferimento interno,Prezzo di vendita", ""),
        ("Odoo", "deals", "Oportunidad,Cliente,Ingreso esperado,Cierre previsto,Etapa,Compañía", ",Ganado,Ours"),
        ("Odoo", "deals", "name,partner_id,expected_revenue,date_deadline,stage_id", ",Won"),
        ("Zendesk", "contacts", "name,email,phone,title,organization,role", ",End-user"),
        ("Freshdesk", "contacts", "Full name,Email,Work phone,Title,Company,Unique External ID", ",7"),
        ("Freshdesk", "accounts", "Company Name,City,Country,Domains for this company", ""),
        ("Outlook", "contacts", "Nom,Adresse de messagerie,Téléphone (bureau),Titre,Société,Titre", ",Mme"),
    ],
)
def test_exports(source: str, kind: str, header: str, more: str) -> None:
    file = f"{header}\n{CELLS[kind]}{more}"
    opened = file_reading.open_file(io.BytesIO(file.encode()))
    assert column_mapping.kind_of(opened.sheet.header, opened.sample).name == kind
    assert column_names.source_of(opened.sheet.header, opened.sample) == source
    row = only(kind, file)
    assert {name: row.get(name) for name in RECORDS[kind]} == RECORDS[kind]


@pytest.mark.parametrize("column", ["Lost Reason", "Verlustgrund", "Motif de perte"])
def test_a_lost_deal_of_odoo_is_lost_in_any_stage(column: str) -> None:
    file = f"Opportunity,Expected Revenue,Stage,{column}\nPumps,1,Proposition,Too expensive\nHoses,1,Proposition,"
    assert [row["stage"] for row in read("deals", f"{file}\nTaps,1,Won,False")[0]] == ["lost", "proposal", "won"]


def test_a_lost_reason_does_not_replace_the_status() -> None:
    file = "Opportunity,Expected Revenue,Stage,Lost Reason,Status\nPumps,1,New,Price,Lost\nHoses,1,New,,Lost"
    assert [row["stage"] for row in read("deals", f"{file}\nTaps,1,New,,Won")[0]] == ["lost", "lost", "won"]


@pytest.mark.parametrize(("companies", "account"), [(("Ours", "Ours"), None), (("Acme", "Bolt"), "Acme")])
def test_one_company_in_all_rows_of_odoo_is_the_users_own(companies: tuple[str, str], account: str | None) -> None:
    rows, _ = read("contacts", "Name,Is a Company,Company\nAnna,False,{}\nBolt,True,{}".format(*companies))
    assert rows[0].get("account") == account


def test_dynamics_names_the_record_type() -> None:
    assert column_mapping.kind_of(["(Do Not Modify) Lead", "Name", "Topic"], []).name == "contacts"


def test_the_hidden_sheet_of_dynamics_explains_any_language() -> None:
    book, out = openpyxl.Workbook(), io.BytesIO()
    book.worksheets[0].append(["Nimi", "Paikkakunta"])
    book.worksheets[0].append(["Acme", "Oulu"])
    hidden = book.create_sheet()
    hidden.sheet_state = "veryHidden"
    hidden.append(["account:Zm9v==:accountid=A&checksumLogicalName=B&modifiedon=C&name=Nimi&address1_city=Paikkakunta"])
    book.save(out)
    assert only("accounts", out.getvalue()) == {"name": "Acme", "city": "Oulu", "faults": []}


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("Fax,Tél. mobile,Téléphone (bureau),Home phone", "030 999999,0171 222222,030 111111,+49 30 111111"),
        ("Phone 1 - Type,Phone 1 - Value,Phone 2 - Value", "Work Fax,030 999999,030 111111 ::: 0171 222222"),
        ("Phone 1 - Value,Phone 2 - Label,Phone 2 - Value", "0171 222222,* Work,030 111111"),
        ("Phone,Assistant Phone,Mobile", "030 111111 / 0171 222222,030 999999,#REF!"),
        ("Phone Numbers", "Phone: 030 111111 Fax: 030 999999 Mobile: 0171 222222"),
        ("Phone,Mobile", 'unknown,"Fax 030 999999, 030 111111, 0171 222222"'),
    ],
)
def test_all_telephone_numbers_are_read(header: str, cells: str) -> None:
    row = only("contacts", f"Name,{header}\nAnna,{cells}")
    assert (row["phone"], row["other_phones"]) == ("030 111111", ["0171 222222"])


@pytest.mark.parametrize("cell", ["Do Not Allow", "do not call", "DNC"])
def test_an_opt_out_is_no_telephone_number(cell: str) -> None:
    rows, _ = read("contacts", f"Name,Phone\nAnna,030 111111\nBob,030 222222\nCy,{cell}")
    assert [(row.get("phone"), row.get("no_calls")) for row in rows[1:]] == [("030 222222", None), (None, True)]


def test_the_staff_of_one_company_keep_their_names_and_account() -> None:
    rows, _ = read("contacts", 'Name,Is Company,Company\n"Berg, Anna",no,Acme\n"Roy, Luc",no,Acme')
    assert [("Berg" in row["full_name"], row["account"]) for row in rows] == [(True, "Acme"), (False, "Acme")]


def test_a_refusal_among_addresses_spoils_only_its_own_row() -> None:
    rows, _ = read("contacts", "Name,E-Mail\nAnna,a@x.example\nBob,nicht erlaubt")
    assert [(row.get("email"), bool(row["faults"])) for row in rows] == [("a@x.example", False), (None, True)]


def test_the_display_name_replaces_an_address_of_exchange() -> None:
    file = "Name,E-mail Address,E-mail Type,E-mail Display Name\nAnna,/o=Acme/cn=anna,EX,Anna (a@x.example)"
    assert only("contacts", file)["email"] == "a@x.example"
