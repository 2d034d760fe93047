"""Recognises from the column names what a file holds, so that a file of another kind is named instead of imported.

A kind needs several signs together: lists of people also have columns such as "Status", "Title" or "Amount". Pure.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from threefold_crm.exchange import column_names, import_rules
from threefold_crm.exchange.column_words import key_of

IMPORTED: Final = {  # the word for what a file of each record type holds
    "accounts": "companies",
    "contacts": "contacts",
    "products": "products",
    "deals": "deals",
    "queries": "tickets",
}
_MAX_MEANT: Final = 100  # columns
_BY_TERMS: Final = re.compile("(?:id|number) ticket|ticket title|status|stage")  # these signs count in any language
_NUMBER: Final = "(?:id|number|no|nr|nummer|ref|reference|key)"
_TICKET: Final = f"(?:ticket|case|incident|issue){_NUMBER}|(?:id|number) ticket|ticket|donotmodifycase"
_SUBJECT: Final = (
    "(?:ticket|case)?subject|casetitle|anfragetitel|ticket title|betreff|sujet|objet|asunto|assunto|onderwerp|oggetto"
)
_STATUS: Final = "(?:ticket|case)?status|statusreason|stage"
_PRIORITY: Final = "(?:ticket)?priori\\w{2,4}"
_SOLVED: Final = "(?:re)?solved(?:at|on|time|date)|datetime(?:opened|closed)|ticketowner|helpdeskteam|caseorigin"
_AMOUNT: Final = (
    r"(?!annualrevenue|jahresumsatz)\w*(?:amount|total|betrag|summe|revenue|umsatz|montant)\w*"
    "|(?:deal)?value(?:cents)?|balance|deals:value"
)
_STAGE: Final = "deals:stage"
_CLOSE: Final = "deals:close_on|probability"
_PERSON: Final = (
    r"(?:person)?(?:first|last|full|given|sur|vor|nach)name|prenom|apellidos?|cognome|voornaam|jobtitle|salutation"
)
_EMAIL: Final = "contacts:email"
_SIZE: Final = "accounts:employees|annualrevenue"
_TRADE: Final = "accounts:(?:industry|website)"
# The first match counts. Each pattern must match a column name; one that starts with ! must match none.
# "deals:stage" matches every name that means this field.
_SIGNS: Final = (
    ("tickets", f"{_TICKET}|requester(?:name|email|id)?|tracker", _SUBJECT),
    ("tickets", f"{_TICKET}|{_SUBJECT}|ticketname", _SOLVED),
    ("tickets", _TICKET, _STATUS, _PRIORITY),
    ("tickets", f"{_TICKET}|parentid", "comment(?:body)?|message|(?:text)?body", "(?:is)?publi\\w+|author|incoming"),
    (
        "deals",
        "(?:deal|opportunity|potential)(?:name|title)|opportunity|topic|verkaufschance",
        f"{_AMOUNT}|{_STAGE}",
        f"!{_PERSON}",
    ),
    ("invoices", f"(?:invoice|rechnungs){_NUMBER}?|number", "invoice(?:bill)?date|rechnungsdatum"),
    ("invoices", f"(?:invoice|rechnungs){_NUMBER}?", _AMOUNT, "(?:due)?date|datum|status"),
    ("orders", f"(?:(?:sales)?order|bestell|auftrags){_NUMBER}", "(?:order|creation)?date|(?:bestell|auftrags)?datum"),
    ("orders", f"(?:sales)?order{_NUMBER}|lineitemquantity", _AMOUNT),
    ("quotes", f"(?:quote|quotation|angebots){_NUMBER}", _AMOUNT),
    ("tasks", f"task(?:name|title|subtype|{_NUMBER})?|donotmodifytask", f"{_STATUS}|duedate|deadline"),
    ("calls", "(?:call)?direction|call(?:type|result|outcome|date)|caller", r"(?:call)?duration\w*|dauer"),
    ("calls", _SUBJECT, "call(?:to|from|type)"),
    ("calendar entries", _SUBJECT, "start(?:date)?(?:time)?|beginntam", "end(?:date)?(?:time)?|endetam|location"),
    ("tasks", _SUBJECT, "due(?:date|at)?|datedue|activitydate|falligam|complete", f"!{_EMAIL}"),
    ("notes", "note(?:id|title|body|content)|donotmodifynote", f"!{_PERSON}|name"),
    ("notes", f"{_SUBJECT}|title", "body|note|content|attachment", "parent(?:id|type)|relatedto|regarding"),
    ("tickets", _SUBJECT, _STATUS, f"{_PRIORITY}|assignee|agent|number", "!lead\\w+|jobtitle"),
    ("products", "products:sku|productname", "products:price(?:_cents)?", f"!{_EMAIL}"),
    ("deals", _STAGE, _AMOUNT, _CLOSE, f"!{_PERSON}|{_EMAIL}"),
    ("products", "name", "products:price", "products:(?:category|description)", "!contacts:(?:email|phone|account)"),
    ("contacts", _PERSON, _EMAIL),
    ("companies", "contacts:account", f"{_SIZE}|{_TRADE}|accounts:city", "!contacts:\\w+_name"),
    ("companies", "name", _SIZE, _TRADE, f"!{_PERSON}|contacts:account"),
)


def held(header: Sequence[str]) -> str:
    """What the file holds, such as "tickets" or "invoices"; empty if the columns do not show it."""
    fields = [
        f"{kind}:{found.target}"
        for kind in import_rules.IMPORTED
        for name in header[:_MAX_MEANT]
        if (found := column_names.meaning(kind, name)) and not (found.vague and name.isalpha())
    ]
    keys = filter(_BY_TERMS.fullmatch, (key_of(name.partition(" {")[0]) for name in header))
    names = "\n".join([*map(column_names.folded, header), *keys, *fields])
    for kind, *signs in _SIGNS:
        if all(bool(re.search(f"(?m)^(?:{sign.lstrip('!')})$", names)) != sign.startswith("!") for sign in signs):
            return kind
    return ""


def record_type(word: str) -> str:
    """The record type for a result of `held`; empty if such a file is not imported."""
    return next((name for name, each in IMPORTED.items() if each == word), "")


def other_kind(kind: str, header: Sequence[str], fields: Sequence[str]) -> str:
    """What the file holds if that is another kind, and if its rows do not also describe records of this type."""
    word = held(header)
    names = [name for name, field in zip(header, fields, strict=True) if field in ("name", "full_name", "last_name")]
    meant = {found.target for name in names if (found := column_names.meaning("contacts", name))}
    people = [found for name in header[:_MAX_MEANT] if (found := column_names.meaning("contacts", name))]
    has_two_names = sum(each.target == "full_name" for each in people) > 1  # a company and its contact
    general = word in ("contacts", "companies")  # files of all kinds have columns of people and companies
    priced = word in ("invoices", "orders", "products")
    is_shop = "lineitemquantity" in map(column_names.folded, header)  # its "Name" is the number of the order
    buyers = word == "orders" and names and "email" in fields and not is_shop
    also_fits = {
        "contacts": set(fields) & set(import_rules.OPT_OUTS) or (general and names and "account" in fields) or buyers,
        "accounts": general and ("account" in meant or has_two_names or {"industry", "employees"} & set(fields)),
        "deals": "name" in fields and word != "tickets" and ("stage" in fields or (not priced and "value" in fields)),
        "products": general and "sku" in fields,
        "queries": general and any(re.fullmatch(_SUBJECT, column_names.folded(name)) for name in header),
    }
    return "" if word == IMPORTED[kind] or also_fits[kind] else word


def sentence(word: str, kind: str) -> str:
    return f"this file holds {word}, " + (f"not {IMPORTED[kind]}" if record_type(word) else "which cannot be imported")
