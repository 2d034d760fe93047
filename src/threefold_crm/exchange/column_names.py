"""The column names that other programs and people use, and the field that each one means.

A name is compared by its letters, and then by its terms (column_words.py), so the lists need only English names and
idioms. Each field has groups of names, separated by ``|``. An earlier group is the better match. The names after ``?``
are vague: they count only if the values fit. A name after ``=`` is compared only by its letters. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

from threefold_crm.exchange import consent_words
from threefold_crm.exchange.column_words import UNKNOWN, key_of, terms
from threefold_crm.exchange.column_words import folded as folded  # noqa: PLC0414 - exported
from threefold_crm.model import opt_outs

ERROR_COLUMNS: Final = ("Import error", "Import row")  # the first columns of a file of rows that is sent back

_OF_TICKETS: Final = ("ticketid", "casenumber", "casetitle", "ticketname", "priority", "requester", "assignee")
_COMPANY: Final = (
    "company, company name, account name, organization 1 name, company account, =business name, raison sociale,"
    "razon social, ragione sociale"
)
_ACCOUNT: Final = (
    f"{_COMPANY} | related company, employer, current employer, =partner name"
    "| =default address company, =address company, =billing company"
)
_ACCOUNT_ID: Final = (
    "account id | account name id | primary related company id | related company id, company id"
    "| parent customer id, parent account id, parent id"
)
_OWNER: Final = (
    "owner id | owner email | company owner, account owner, deal owner, potential owner | owner, owner name,"
    "owner full name, addetto vendite, comercial | account owner id, deal owner id"
)
_CURRENCY: Final = (
    "currency, currency code, currency iso code, currency of value, amount currency, list price currency"
    "? transactioncurrencyid, transactioncurrencyidname"
)
_DELETED: Final = "? deleted, is deleted, deleted at, deleted on"
_IS_COMPANY: Final = "? is a company, =est une société, =è un'azienda, =é uma empresa, company type, type"
_NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "contacts": {
        "id": "id",
        "full_name": "full name, name, contact name, person name, =name vorname, =vorname name, vor und nachname,"
        "first and last name, =nom prénom, nom et prénom, =prénom nom, nombre y apellidos, imię i nazwisko, фио,"
        "contact person, ansprechpartner | display name, nom à afficher, customer name ? contact, customer, person",
        "first_name": "first name, =nombre, =nome, =first, nombre de pila",
        "middle_name": "middle name, =additional name, weitere vornamen, zweiter vorname, deuxième prénom,"
        "segundo nombre, =secondo nome, middelste naam, tussenvoegsel, namenszusatz",
        "last_name": "last name, family name, =nom, nom de famille, =last",
        "email": "email, email address, email 1, email from, posta elettronica, indirizzo posta elettronica"
        "| =email_ids.email_id",
        "phone": "phone, phone number, phone 1, telefone comercial |||| mobile ||| ? =home, =privat, =residencial,"
        "=contact number, =contact no, =ufficio, =abitazione, =particular, =sms, =ddi number,"
        "=number (contact numbers), =phone_nos.phone",
        "other_phones": "=other phones, =other phone numbers",
        "role": "job title, position, organization title, organization 1 title, jobbezeichnung, stellenbezeichnung,"
        "functieomschrijving, posizione lavorativa, qualifica, designation | role, job, beruf, occupation, profession,"
        "professione ? title",
        "language": "language",
        "account": f"{_ACCOUNT} ? account, parent customer",
        "account_id": _ACCOUNT_ID,
        "consent_mail": "consent mail, consents to mail",
        "consent_phone": "consent phone, consents to calls",
        "deleted": _DELETED,
        "is_company": _IS_COMPANY,
    },
    "accounts": {
        "id": "id, record id, account id, company id, record id company | external id",
        "name": f"name, {_COMPANY} | account, =complete name ? customer, title",
        "industry": "industry, secteur d'activité ? branch",
        "country": "country, country code, country region | mailing country",
        "city": "city, city town village locality of address, address city town village locality of address"
        "| mailing city",
        "employees": "employees, number of employees, =nombre d'employés, employee count, mitarbeiterzahl, headcount"
        "? staff, size, company size",
        "website": "website, website url, web page, site web, link do site | domain, domain name"
        "? url, web, site, internet",
        "owner": _OWNER,
        "deleted": _DELETED,
        "is_company": _IS_COMPANY,
    },
    "products": {
        "sku": "sku, stock keeping unit, product sku, variant sku | product code, product number, art nr,"
        "internal reference, default code | part number ? code, reference, product id",
        "name": "name, product name, bezeichnung, artikelbezeichnung, désignation ? product, title",
        "category": "category, product category, product family, family, warengruppe | product type",
        "description": "description",
        "price": "price, unit price | list price, standard price, sales price, net price, nettopreis, price per unit,"
        "price each, retail price, regular price, variant price, public price, lst price, vk, vk preis, vk netto,"
        "preis netto, prix ht | gross price, bruttopreis, preis brutto, vk brutto, prix ttc ? amount",
        "price_cents": "price cents, price in cents",
        "currency": _CURRENCY,
        "deleted": _DELETED,
    },
    "deals": {
        "id": "id",
        "name": "deal name, potential name | topic | name, title ? deal, =subject",
        "account": f"{_ACCOUNT} ? account, customer",
        "account_id": f"{_ACCOUNT_ID} | customer id",
        "contact": "contact id | contact email, person email, person email work, email, email from | contact,"
        "contact name, contact person, person name, ansprechpartner",
        "stage": "stage, deal stage, stage name",
        "outcome": "deal status ? status, statecode, statecodename, won status, won lost",
        "value": "actual revenue, actual value | deal value, deal amount | amount, value"
        "| estimated revenue, estimated value ? revenue",
        "value_cents": "value cents, value in cents",
        "currency": _CURRENCY,
        "close_on": "=won time, =won date, =won at, =won on, =date won, =closed won date, =gewonnen am"
        "| actual close date | close on, close date, =closed on, =deal closed on, =abgeschlossen am"
        "| =lost time, =lost date, =lost at, =lost on, =date lost, =verloren am"
        "| estimated close date, estimated close, date deadline",
        "owner": _OWNER,
        "deleted": _DELETED,
    },
}
# Terms that a name can have in addition, for all fields of a record type and for single fields. Earlier is better.
_PLACE: Final = "address main 1 name id region | billing work code | shipping 2 other"
_QUALIFIERS: Final = {
    "contacts": "contact person lead customer",
    "accounts": "company account customer",
    "products": "product",
    "deals": "deal",
    "email": "address value main 1 id | work | home | 2 | other | 3",
    "phone": "number value 1 | main | work | mobile | 2 | home | 3 | other 4 5 6 7 8 9 | address company",
    "name": "| display",
    "role": "job work title",
    "language": "main code",
    "account": "name main potential | related",
    "account_id": "name value external",
    "contact": "main related name value",
    "owner": "user name | value",
    "city": _PLACE,
    "country": _PLACE,
    "industry": "name main type | id code",
    "website": "link address",
    "category": "name internal | id",
    "description": "sales",
    "price": "sales unit list",
    "currency": "name | id",
    "stage": "sales | pipeline | id",
    "value": "estimated sales lead",
}
# Names that mean something else in one program. In Odoo, the company is the user's own, and the standard price a cost.
_IN_SOURCE: Final = {
    "Odoo": {
        "company": "",
        "company id": "",
        "standard price": "",
        "type": "",
        "user id": "owner",
        "lost reason": "outcome",
    },
    "Zendesk": {"role": "", "url": "", "active": "deleted"},
}
# Pipedrive and Salesforce reports put the record type before the name: "Person - Name", "Contact: Email".
_PREFIXES: Final = {
    "contacts": "person|contact|lead|kontakt",
    "accounts": "organi[sz]ation|account|company",
    "products": "product2?|produkt",
    "deals": "deal|opportunity",
}
# Words that make a column one of another person or of another device, as in "Email (owner)".
OF_OTHERS: Final = (
    "owner|as+is+t[ae]n[tzc]|asst|manager|supervisor|secretar|sekretar|spouse|ehepartner|emergency|notfall|salesrep|agent"
    r"|betreuer|fax|pager|person\d"
)
_CHANGES_MEANING: Final = re.compile(
    rf"(?i){OF_OTHERS}|thousand|million|tausend|\b(?:tsd|mio|000s?|[kmt](?:eur|usd))\b|\b[kmt] ?[€$£]|[€$£]k"
)
# Names that show which program wrote a file. Each group must be complete.
_TRANSLATED_SOURCES: Final = {  # in any language
    "Dynamics": "Address 1: City | Address 1: Country/Region | Topic, Potential Customer | Topic, Est. Revenue"
    "| Status Reason | statecode | Do not allow Emails | Product ID, List Price, Status",
    "SuiteCRM": "Opportunity Amount, Sales Stage | ID, Assigned to, Deleted | ID, Assigned User, Deleted"
    "| ID, Assigned User ID, Deleted | date_entered | Non Primary E-mails | ID, Office Phone, Account Name",
    "Odoo": "Est une société, Related Company"
    "| Is a Company, Related Company | Company Type, Related Company | is_company, parent_id | email_from"
    "| Internal Reference, Sales Price | default_code, list_price | Opportunity, Expected Revenue"
    "| partner_id, stage_id | route_ids/id | sale_ok | sale_delay | is_company, country_id"
    "| Salesperson, Activities | External ID, Display Name | Display Name, Salesperson"
    "| Comercial, Activities | Addetto vendite, Activities",
    "Zendesk": "role, restriction | shared_comments",
    "Freshdesk": "Unique External ID | Domains for this company | Account tier, Health score | view_all_tickets"
    "| Full name, Work phone, Mobile phone, Twitter",
}
_SOURCES: Final = {
    "Threefold": "id, created_at, updated_at",
    "Zoho CRM": "Record Id, Created Time | Record Id, Modified Time | Account Name.id | Contact Owner.id"
    "| Account Owner.id | Deal Owner.id | Product Owner.id",
    "HubSpot": "Record ID | Record ID - Contact | Record ID - Company | Company Domain Name | Lifecycle Stage"
    "| Associated Company | Deal Stage, Deal Name",
    "Pipedrive": "Person - Name | Person - First name | Organization - Name | Deal - Title | Product - Name",
    "Google Contacts": "E-mail 1 - Value | Phone 1 - Value | Phonetic First Name | Given Name Yomi",
    "Outlook": "E-mail Display Name | Business Phone, Business Fax | E-Mail: Angezeigter Name | Telefon geschäftlich"
    "| Type de messagerie | Adresse de messagerie, Société",
    "Salesforce": "IsDeleted | OwnerId | AccountId | StageName | Opportunity Name | Account Owner | SystemModstamp"
    "| ProductCode, IsActive | Product Code, Product Family",
}


@dataclass(frozen=True, slots=True)
class Meaning:
    """A field that a column's name can stand for.

    ``rank`` is 0 for the best names of the field. A ``vague`` name counts only if the column's values fit.
    """

    target: str
    rank: int = 0
    vague: bool = False


def meaning(kind: str, name: str, source: str = "") -> Meaning | None:
    """The field that a column name means for this record type."""
    for other, target in _IN_SOURCE.get(source, {}).items():
        if key_of(other) == key_of(name) and folded(name) not in _meanings(kind).keys() - {folded(other)}:
            return Meaning(target, vague=True) if target else None
    if re.match(r"(?i)person ?\d", name):  # further people in the row of a company
        return None
    short = re.sub(rf"(?i)^(?:{_PREFIXES[kind]})(?: - |: ?|\.)", "", name[:200])
    bare = re.sub(r"(?:\s*[(\[][^()\[\]]*[)\]]|(?:\s+in)?[\s_]+(?:[A-Z]{3}|[€$£]))$", "", short)  # "Price (EUR)"
    if kind == "contacts" and name in opt_outs.LABELS:  # as the CRM exports it, with any choice of columns
        return Meaning(name)
    known = _meanings(kind)
    found = known.get(folded(name)) or known.get(folded(short))
    if found is None and (technical := re.search(r" \{(\w+)\}$", name)):  # see file_reading.workbook_rows
        return meaning(kind, technical[1])
    if found is None and kind == "contacts" and (opt_out := consent_words.plain_opt_out(name)):
        found = Meaning(opt_out)
    found = found or _composed(kind, terms(short))
    if found or bare == short or bare.endswith(")") or _CHANGES_MEANING.search(short[len(bare) :]):
        return found
    close = known.get(folded(bare)) or _composed(kind, terms(bare))
    # Three capitals are a currency only after an amount. "Privat: PLZ" and "Phone (PA)" are no numbers of the contact.
    if close is None or close.target == "phone" or (close.target not in ("price", "value") and short[-1] not in ")]"):
        return None
    return Meaning(close.target, close.rank + 1, vague=close.vague)


def known_names(cells: Sequence[str]) -> int:
    """How many cells of a row are column names of any record type."""
    return sum(
        cell in ERROR_COLUMNS or folded(cell) in _OF_TICKETS or any(meaning(kind, cell) for kind in _NAMES)
        for cell in set(cells[:60])
        if cell and len(cell) < 80 and "@" not in cell
    )


def source_of(header: Sequence[str], sample: Sequence[Sequence[str]] = ()) -> str:
    """The program whose export has these columns and first rows; empty if unknown."""
    if re.match(r"(\([^()]+\)) .+\n\1 .+\n\1 ", "\n".join(header[:3])):  # "(Do Not Modify)" in any language
        return "Dynamics"
    roles = {row[at].lower() for at, name in enumerate(header) if name.lower() == "role" for row in sample}
    if "end-user" in roles and roles <= {"end-user", "agent", "admin", ""}:
        return "Zendesk"
    companies = [row[at] for at, name in enumerate(header) if name == "Company" for row in sample]
    if "Is a Company" in header and len(set(companies)) == 1 < len(companies) and companies[0]:  # the user's own
        return "Odoo"
    for sources, key in ((_TRANSLATED_SOURCES, key_of), (_SOURCES, str.casefold)):
        names = set(map(key, header))
        for source, groups in sources.items():
            if any({key(name.strip()) for name in group.split(",")} <= names for group in groups.split("|")):
                return source
    return ""


def named_kind(header: Sequence[str]) -> str:
    """The record type in the first column of Dynamics, as in "(Do Not Modify) Lead"; empty for other files."""
    words = terms(header[0].partition(") ")[2]) if header[0].startswith("(") else frozenset()
    return next((kind for kind in _NAMES if words and words <= set(_QUALIFIERS[kind].split())), "")


def _composed(kind: str, words: frozenset[str]) -> Meaning | None:
    """The longest known name among the terms, if the other terms only qualify it."""
    if UNKNOWN in words:
        return None
    for core, meant, costs in _cores(kind):
        if core <= words and (rest := words - core) <= costs.keys():
            rank = meant.rank + sum(costs[each] for each in rest) + bool(rest)
            return Meaning(meant.target, rank, vague=meant.vague or bool(rest))
    return None


@cache
def _cores(kind: str) -> list[tuple[frozenset[str], Meaning, dict[str, int]]]:
    """The terms of each known name, the longest first, and what each further term adds to its rank."""
    found = []
    for name, meant in _listed(kind):
        groups = f"{_QUALIFIERS[kind]} {_QUALIFIERS.get(meant.target, '')}".split("|")
        if not name.startswith("=") and (meant.target != "id" or "external" in name):
            found.append(
                (terms(name), meant, {term: 2 * at for at, each in enumerate(groups) for term in each.split()})
            )
    return sorted(found, key=lambda each: (-len(each[0]), each[1].vague))


@cache
def _meanings(kind: str) -> dict[str, Meaning]:
    return {folded(name): meant for name, meant in _listed(kind)}


def _listed(kind: str) -> Iterator[tuple[str, Meaning]]:
    for target, listed in _NAMES[kind].items():
        clear, _, vague = listed.partition("?")
        groups = clear.split("|")
        for rank, group in enumerate([*groups, vague]):
            for name in filter(None, map(str.strip, group.split(","))):
                yield name, Meaning(target, 2 * rank, vague=rank == len(groups))
