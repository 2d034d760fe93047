"""The column names that other programs and people use, and the field that each one means.

Names are compared without case, accents, spaces and punctuation. Each field has groups of names, separated by ``|``.
An earlier group is the better match. The names after ``?`` are vague: they count only if the values fit.
 Pure.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

ERROR_COLUMNS: Final = ("Import error", "Import row")  # the first columns of a file of rows that is sent back

_COMPANY: Final = (
    "company, company name, account name, organization, organisation, organization name, organisation name,"
    "organization 1 name, firma, firmenname, unternehmen, unternehmensname, name des unternehmens, societe, entreprise,"
    "empresa, azienda, bedrijf, bedrijfsnaam, company account, account name account name, business name,"
    "raison sociale, razon social, ragione sociale, företag, virksomhed, yritys, nazwa firmy, společnost,"
    "компания, организация"
)
_ACCOUNT: Final = f"{_COMPANY} | associated company, primary associated company, associated company primary, employer"
_ACCOUNT_ID: Final = (
    "account id | account name id | primary associated company id, associated company ids primary"
    "| associated company id, associated company ids, company id"
)
_OWNER: Final = (
    "owner id | owner email | company owner, account owner, deal owner, opportunity owner, potential owner | owner,"
    "owner name, owner full name, besitzer, inhaber, verantwortlicher | account owner id, deal owner id"
)
_CURRENCY: Final = (
    "currency, wahrung, devise, moneda, currency code, currency iso code, currency of value, amount currency,"
    "opportunity currency, product currency, list price currency"
)
_NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "contacts": {
        "id": "id",
        "full_name": "full name, name, contact name, person name, vollstandiger name, name vorname, vorname name,"
        "vor und nachname, nom complet, nombre completo, naam, nome completo, namn, navn, imię i nazwisko, фио,"
        "contact person, ansprechpartner, kontaktperson, contactpersoon | display name, customer name"
        "? contact, customer, person, kontakt, kunde",
        "first_name": "first name, given name, forename, vorname, prenom, nombre, voornaam, nome, first, fname,"
        "förnamn, fornavn, etunimi, imię, jméno, имя",
        "middle_name": "middle name, additional name, weitere vornamen, tussenvoegsel, namenszusatz",
        "last_name": "last name, surname, family name, nachname, familienname, nom, nom de famille, apellido,"
        "apellidos, achternaam, cognome, sobrenome, last, lname, zuname, efternamn, efternavn, etternavn, sukunimi,"
        "nazwisko, příjmení, фамилия",
        "email": "email, mail, email address, mail address, email adresse, mailadresse, adresse email, courriel,"
        "correo, correo electronico, email 1 value, email 1, primary email, contact email, emailadres,"
        "e-post, sähköposti, почта"
        "| email work, work email, business email | email home, home email, personal email"
        "| email 2 value, email 2 address, email 2 adresse, email 2, secondary email | email other, other email"
        "| email 3 value, email 3 address, email 3 adresse, email 3",
        "phone": "phone, telephone, phone number, telephone number, tel, telefon, telefonnummer, telefono, telefoon,"
        "telefone, phone 1 value, phone 1, rufnummer, contact phone, phone no, tel nr, puhelin, телефон"
        "| primary phone, haupttelefon"
        "| business phone, work phone, phone work, office phone, telefon geschaftlich, direct phone"
        "| mobile, mobile phone, mobile number, mobile phone number, phone mobile, cell, cell phone, mobil,"
        "mobiltelefon, mobilnummer, handy, handynummer, portable, movil, mobiel | phone 2 value, phone 2"
        "| business phone 2, telefon geschaftlich 2 | home phone, phone home, telefon privat | phone 3 value"
        "| other phone, phone other, weiteres telefon | company main phone, telefon firma",
        "role": "role, job title, position, function, organization title, organization 1 title, funktion, fonction,"
        "poste, cargo, functie, jobbezeichnung, designation | job, beruf, occupation ? title",
        "language": "language, lang, locale, preferred language, sprache, langue, idioma, taal",
        "account": f"{_ACCOUNT} ? account",
        "account_id": _ACCOUNT_ID,
        "consent_mail": "consent mail, consents to mail",
        "consent_phone": "consent phone, consents to calls",
    },
    "accounts": {
        "id": "id, record id, account id, company id, record id company",
        "name": f"name, {_COMPANY} | account, nom, nombre, naam ? customer, kunde, title",
        "industry": "industry, branche, sector, secteur ? branch",
        "country": "country, country code, country region, land, pays, pais, country of address, land region,"
        "address country of address | billing country, billing country code, country region code"
        "| shipping country, shipping country code, mailing country",
        "city": "city, town, stadt, ort, ville, ciudad, plaats, city town village locality of address,"
        "address city town village locality of address | billing city | shipping city, mailing city",
        "employees": "employees, number of employees, no of employees, employee count, mitarbeiter, mitarbeiterzahl,"
        "anzahl der mitarbeiter, headcount ? staff, size, company size",
        "website": "website, website url, homepage, webseite, web page, site web, sitio web"
        "| company domain name, domain, domain name ? url, web, internet",
        "owner": _OWNER,
    },
    "products": {
        "sku": "sku, stock keeping unit, product sku, variant sku | product code, article number, item number,"
        "artikelnummer, art nr, artikel nr, part number, item code, produktcode ? code, reference",
        "name": "name, product name, item name, produktname, artikelname, bezeichnung, artikelbezeichnung, nom,"
        "désignation, nombre, naam"
        "? product, title, item, artikel, produkt",
        "category": "category, product category, product family, family, kategorie, warengruppe | product type",
        "description": "description, product description, beschreibung",
        "price": "price, unit price, preis, einzelpreis, prix, precio, prijs, prezzo, preço, pris, cena"
        "| list price, standard price, sales price, listenpreis, verkaufspreis, unit prices, net price, nettopreis,"
        "price per unit, price each, selling price, retail price, regular price, variant price, stückpreis, vk,"
        "vk preis, vk netto, preis netto, prix ht, prix unitaire, precio unitario"
        "| gross price, bruttopreis, preis brutto, vk brutto, prix ttc ? amount, betrag",
        "price_cents": "price cents, price in cents",
        "currency": _CURRENCY,
    },
    "deals": {
        "id": "id",
        "name": "name, deal name, opportunity name, potential name, title, titel ? deal, opportunity, subject",
        "account": f"{_ACCOUNT} ? account, customer, kunde",
        "account_id": _ACCOUNT_ID,
        "contact": "contact id | contact email, person email, person email work, email | contact, contact name,"
        "contact person, associated contact, primary contact, person name, ansprechpartner",
        "stage": "stage, deal stage, stage name, opportunity stage, phase, dealphase",
        "outcome": "deal status ? status",
        "value": "amount, value, deal value, deal amount, betrag, wert, montant",
        "value_cents": "value cents, value in cents",
        "currency": _CURRENCY,
        "close_on": "close on, close date, closing date, expected close date, abschlussdatum",
        "owner": _OWNER,
    },
}
# Pipedrive and Salesforce reports put the record type before the name: "Person - Name", "Contact: Email".
_PREFIXES: Final = {
    "contacts": "person|contact|lead|kontakt",
    "accounts": "organi[sz]ation|account|company",
    "products": "product2?|produkt",
    "deals": "deal|opportunity",
}
_OPT_OUT: Final = re.compile(
    "opt(?:ed|s)?out|donot(?!track|sell)|dont(?:call|mail|email|contact)|unsub|^dn[ce]$|suppress|bl[ao]cklist|robinson"
    "|^no(?:e?mails?|calls?|contact|marketing|newsletter|phonecalls?|sms)$|abgemeldet|abmeld|abbestellt|werbesperre"
    "|werbeverbot|werbewiderspruch|kontaktsperre|kontaktverbot|nicht(?:anruf|kontakt|anschreib|mailen)"
    "|keine?(?:werbung|anruf|e?mails|newsletter|kontakt)|nepas(?:appel|contact|envoy)|desabonn|desinscri"
    "|no(?:llamar|contactar)|dadodebaja|non(?:chiamare|contattare)|disiscri|niet(?:bellen|benaderen|mailen)"
    "|afgemeld|uitgeschreven|nao(?:ligar|contatar|contactar)|descadastr"
    "|^(?:no|not|keine|ohne)(?:consent|subscribed|optin|einwilligung)|consent(?:withdrawn|revoked|denied)|widerruf"
    "|^(?:is|e?mail|contact|kontakt)?(?:dnd|stop|blocked|gesperrt|sperrvermerk)$|^c?tps(?:registered|listed)?$"
    "|excluded?from\\w*(?:mail|marketing|campaign|call)|nie(?:kontaktowac|dzwonic)|kontakta(?:ej|inte)|ejkontakt"
)
_OPT_IN: Final = re.compile(
    "opt(?:ed)?in(?!g)|subscribed|subscriptionstatus|consent|accepts\\w*marketing|(?:marketing|email|contact)permission"
    "|(?:marketing|email|member)status$|newsletter|contactable|mailable|(?:may|can|okto|allowedto)(?:contact|call|e?mail)"
    "|(?:e?mail|call|marketing|contact)s?allowed|einwilligung|zustimmung|werbungerlaubt|abonn|suscrit|toestemming"
    "|consenso|zgoda|samty[ck]ke|permission(?:to|for)(?:contact|call|e?mail|marketing)"
    "|(?:kontakt|kontaktaufnahme|werbung|anrufe?|e?mails?)(?:erlaubt|erwunscht|gestattet)|darf\\w+werden"
    "|^(?:allows?|accepts?|receives?|wants?|send)(?:bulk)?(?:e?mail|marketing|(?:phone)?call)"
    "|^(?:e?mail)?marketing(?:e?mails?|ok)?$|^(?:werbung|mailing|mailinglist)$"
)
_DETAIL: Final = re.compile("(?:date|time|timestamp|mode|reason|source|method|datum|grund|edat|edon|outat|dam|title)$")
_NO_FLAG: Final = re.compile("(?:url|link|token|ip|id|count|rate|(?<!not)text|version)$|cookie")
# Words that make a column one of another person or of another device, as in "Email (owner)".
OF_OTHERS: Final = (
    "owner|assistant|assistent|manager|supervisor|secretar|sekretar|spouse|ehepartner|emergency|notfall|salesrep|agent"
    "|betreuer|fax|pager"
)
_CHANGES_MEANING: Final = re.compile(
    rf"(?i){OF_OTHERS}|thousand|million|tausend|\b(?:tsd|mio|000s?|[kmt](?:eur|usd))\b|\b[kmt] ?[€$£]|[€$£]k"
)
# Names that show which program wrote a file. Each group must be complete.
_SOURCES: Final = {
    "Threefold": "id, created_at, updated_at",
    "Zoho CRM": "Record Id, Created Time | Record Id, Modified Time | Account Name.id | Contact Owner.id"
    "| Account Owner.id | Deal Owner.id | Product Owner.id",
    "HubSpot": "Record ID | Record ID - Contact | Record ID - Company | Company Domain Name | Lifecycle Stage"
    "| Associated Company | Deal Stage, Deal Name",
    "Pipedrive": "Person - Name | Person - First name | Organization - Name | Deal - Title | Product - Name",
    "Google Contacts": "E-mail 1 - Value | Phone 1 - Value | Phonetic First Name | Given Name Yomi",
    "Outlook": "E-mail Display Name | Business Phone, Business Fax | E-Mail: Angezeigter Name | Telefon geschäftlich",
    "Salesforce": "IsDeleted | OwnerId | AccountId | StageName | Opportunity Name | Account Owner | SystemModstamp"
    "| ProductCode, IsActive | Product Code, Product Family",
}


@dataclass(frozen=True, slots=True)
class Meaning:
    """``rank``: 0 for the best names of the field. ``vague``: the name counts only if the values fit."""

    target: str
    rank: int = 0
    vague: bool = False


def folded(name: str) -> str:
    """The letters and digits of a name, in lower case and without accents."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKD", name[:200].casefold())))


def meaning(kind: str, name: str) -> Meaning | None:
    """The field that a column name means for this record type."""
    short = re.sub(rf"(?i)^(?:{_PREFIXES[kind]})(?: - |: ?|\.)", "", name[:200])
    bare = re.sub(r"(?:\s*[(\[][^()\[\]]*[)\]]|(?:\s+in)?[\s_]+(?:[A-Z]{3}|[€$£]))$", "", short)  # "Price (EUR)"
    known = _meanings(kind)
    found = known.get(folded(name)) or known.get(folded(short))
    if found is None and kind == "contacts":
        found = _permission(folded(short.removesuffix("__c")))
    is_same = bare + " ID" != short and not _CHANGES_MEANING.search(short[len(bare) :])
    if found is None and is_same and (close := known.get(folded(bare))):
        return Meaning(close.target, close.rank + 1, vague=close.vague)
    return found


def known_names(cells: Sequence[str]) -> int:
    """How many cells of a row are column names of any record type."""
    return sum(
        cell in ERROR_COLUMNS or any(meaning(kind, cell) for kind in _NAMES)
        for cell in cells[:60]
        if cell and len(cell) < 80 and "@" not in cell
    )


def source_of(header: Sequence[str]) -> str:
    """The program whose export has these columns; empty if unknown."""
    names = {name.casefold() for name in header}
    for source, groups in _SOURCES.items():
        if any({name.strip().casefold() for name in group.split(",")} <= names for group in groups.split("|")):
            return source
    return ""


def _permission(name: str) -> Meaning | None:
    if _NO_FLAG.search(name):
        return None
    if _OPT_OUT.search(name):
        return Meaning("opt_out_note" if _DETAIL.search(name) else "do_not_contact")
    if _OPT_IN.search(name) and not _DETAIL.search(name) and "double" not in name:
        return Meaning("may_call" if re.search("phone|call|telefon|anruf|sms", name) else "subscribed")
    return None


@cache
def _meanings(kind: str) -> dict[str, Meaning]:
    found: dict[str, Meaning] = {}
    for target, listed in _NAMES[kind].items():
        clear, _, vague = listed.partition("?")
        groups = clear.split("|")
        for rank, group in enumerate([*groups, vague]):
            names = filter(None, map(folded, group.split(",")))
            found |= dict.fromkeys(names, Meaning(target, 2 * rank, vague=rank == len(groups)))
    return found
