"""The columns of a file of tickets: the fields, the names that other programs give them, and the proposal.

A row is a ticket, a message of the ticket with the same ID, or both. Of several columns for one field, the first filled
one counts, in the order of the names here. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from threefold_crm.exchange import column_names, foreign_words, import_cells
from threefold_crm.exchange.column_mapping import Column
from threefold_crm.exchange.column_words import UNKNOWN, folded, key_of, terms
from threefold_crm.model.record_types import Field

# The first name of each field is its label. A name counts in any language of column_words.py, unless it has a =.
_NAMES: Final = {
    "number": "Ticket ID, ticket number, case number, number, display id, issue key, =ticket, ticket no, ticket nr,"
    "ticket ref, ticket ids sequence, =case, =caso, =chamado",
    "record": "ID of the record, case id, id, record id, do not modify case, external id, =parent id",
    "subject": "Subject, case title, ticket name, title, summary, short description",
    "body": "Description, description text, details",
    "status": "Status, current status, stage, stage id, state",
    "reason": "Status reason",
    "priority": "Priority, severity, urgency",
    "created_at": "Created, date time opened, opened, requested, request, create, entered, submitted, angefragt, date,"
    "timestamp, opening date, date d'ouverture, angelegt",
    "answered_at": "First answered, first responded, initial response, first response, first agent email response",
    "answer_minutes": "First reply time in minutes",
    "resolved_at": "Resolved, solved, resolution date, date time closed, closed, close, losungszeit,"
    "heure de resolution",
    "updated_at": "Updated, last update, last updated, last modified, modified, do not modify modified",
    "email": "Email of the customer, requester email, contact email, customer email, email, email address,"
    "partner email, supplied email, web email",
    "full_name": "Customer, requester, requester name, customer name, full name, associated contact, partner name,"
    "=partner id, supplied name, web name, reporter, anfragender, demandeur, solicitante, caller, caller id, name",
    "contact": "Contact, contact name, contact name full name",
    "first_name": "First name",
    "last_name": "Last name",
    "contact_id": "ID of the customer, contact id, requester id",
    "phone": "Phone, contact phone, requester phone, customer phone, work phone, mobile phone, supplied phone",
    "account": "Company, company name, account name, account, associated company, supplied company",
    "account_id": "ID of the company, account id",
    "owner": "Assignee, assignee email, assignee name, agent, agent name, agent email, agent assigned, assigned to,"
    "assigned user, assigned user name, owner, owner full name, bearbeiter, =mitarbeiter, assignee id",
    "note": "Internal note, internal notes, internal comments, private note, private notes, notes, note, resolution,"
    "resolution note, work log",
    "message": "Message, comment, comments, body, text body, body text, plain body, text, content, contents,"
    "conversation, reply, replies, public comments, nachricht, kommentar",
    "message_at": "Time of the message, commented, sent, posted",
    "author": "Author, author email, author name, from address, from email, from, sender, from name, autor, author id",
    "public": "Message is public, public, is public, published, is published, is externally visible, offentlich",
    "private": "Message is private, private, is private, internal, is internal, visibility, subtype, intern, privat",
    "incoming": "Message is from the customer, incoming, direction, author type, author role, sender type",
    "files": "Attachments, attachment, has attachment",
    "deleted": "Deleted, is deleted, spam",
}
TARGETS: Final = {target: Field(target, label=names.split(",")[0]) for target, names in _NAMES.items()}
_KNOWN: Final = {
    folded(name): (target, rank) for target, names in _NAMES.items() for rank, name in enumerate(names.split(","))
}
_TRANSLATED: Final = {
    key_of(name): _KNOWN[folded(name)]
    for names in reversed(_NAMES.values())
    for name in reversed(names.split(","))
    if "=" not in name and not terms(name) & {UNKNOWN, "bulk", "home"}  # these terms stand for too many words
}
_NOT_TRANSLATED: Final = re.compile(r"(?i)[ _](?:by|par|por|da)$|anzahl|aantal|tickets|cases")  # "Created by", counts
_LAST_RESORTS: Final = ("topic", "thema", "theme", "tema", "partner")  # these can also be a category or a reseller
_OF_MESSAGE: Final = {  # the field of a column such as "Comment date", by the field of "Date"
    **{target: target for target in ("message", "message_at", "author", "public", "private", "incoming", "files")},
    "created_at": "message_at",
    "body": "message",
}
_MESSAGE_FLAGS: Final = frozenset({"public", "private", "incoming"})  # only a file of messages has these fields
_SOURCES: Final = {
    "Threefold": "pausedseconds",
    "Zendesk": "summationcolumn|requesterdomain|solvedat|requested",
    "Freshdesk": "dueby(?:time)?|resolvedtime|initialresponsetime|responderid",
    "Dynamics": "donotmodifycase|ticket title",
    "HubSpot": "ticketname",
    "Odoo": "helpdeskteam|kanban(?:state|fase|stufe)|(?:estado|etat|stato)(?:de)?kanban|stageid|ticketidssequence"
    "|last modified stage",
    "SuiteCRM": "worklog|assigneduser(?:name|id)",
    "Salesforce": "datetimeopened|suppliedemail|commentbody",
}
PRIVATE: Final = r"(?:privat|intern)\w*|note|notiz"
PUBLIC: Final = r"public\w*|external|offentlich|reply|discussions"
_OF_CUSTOMER: Final = re.compile("request|reporter|customer|conta[ct]t|kontakt|kunde|anfrag|demandeur|client|solicit")
_OF_OTHERS: Final = re.compile(f"{column_names.OF_OTHERS}|assign|particip|follow|watch|approv|^b?cc|ccs?(?:e?mails?)?$")
_COUNT: Final = re.compile(r"\d{1,4}(?:\.0)?")
# Anything that may be a date: if it cannot be read, its row is bad, and the date is not lost without a word.
_DAY: Final = re.compile(
    r"\d[-/.] ?\d+[-/.] ?\d|[^\W\d]{3}.*\d{4}|\d[-/. ]+[^\W\d]{3,}[-/. ]+\d|^\d{8}|^[34]\d{4}(?:\.|$)"
)


def source_of(header: Sequence[str]) -> str:
    names = "\n".join([*map(folded, header), *map(key_of, header)])
    found = (source for source, sign in _SOURCES.items() if re.search(f"(?m)^(?:{sign})$", names))
    return next(found, "") or column_names.source_of(header).replace("Threefold", "")


def meaning(name: str) -> tuple[str, int]:
    """The field of a column name, and its rank among the names of that field."""
    if technical := re.fullmatch(r"(.+) \{(\w+)\}", name):  # see file_reading.workbook_rows
        return max(map(meaning, technical.groups()), key=lambda each: bool(each[0]))
    name = re.sub(r"\((?:UTC|GMT|Contact|Customer)\)| UTC$|[ _]\d\d?$", "", name)
    word = folded(re.sub(r"^(.+) - \1$", r"\1", name))  # GLPI: "Requester - Requester"
    if (found := _known(word) or _known(re.sub("^(?:ticket|case|issue)", "", word))) is not None:
        return found
    if part := re.fullmatch("(?:case|public)?(?:comment|message|note|reply|conversation)(?:ids|s(?![eu]))?(.+)", word):
        rest = {"type": "private", "time": "date", "by": "author", "createdby": "author"}.get(part[1], part[1])
        target, rank = _known(rest) or ("", 0)
        return _OF_MESSAGE.get(target, ""), rank
    timed = _TRANSLATED.get(" ".join(sorted(terms(name) - {"date"})))
    found = _TRANSLATED.get(key_of(name)) or (timed if timed and timed[0].endswith("_at") else None)
    return found if found and not _NOT_TRANSLATED.search(name) else ("", len(_KNOWN))


def _known(word: str) -> tuple[str, int] | None:
    timed = _KNOWN.get(re.sub("^date|(?:at|on|am|le|date|time|datetime|timestamp)$", "", word))
    return _KNOWN.get(word) or (timed if timed and timed[0].endswith("_at") else None)


def propose(header: Sequence[str], sample: Sequence[Sequence[str]]) -> list[Column]:
    filled = [[text for row in sample if (text := import_cells.clean(row[at]))] for at in range(len(header))]
    named = [meaning(name)[0] for name in header]
    for at, values in enumerate(filled):
        if named[at] in ("message", "note") and 2 * sum(map(bool, map(_COUNT.fullmatch, values))) > len(values):
            named[at] = ""  # Zendesk's "Replies" is a count
        if folded(header[at]) in _LAST_RESORTS and named.count(named[at]) > 1:
            named[at] = ""
    named = _in_context(header, named, sample)
    columns = []
    for name, target, values in zip(header, named, filled, strict=True):
        if not target and values and (shown := _by_values(folded(name), values, named)):
            columns.append(Column(shown, "The values fit."))
        elif not target and "email" not in named and _may_be_customers(folded(name), values):
            columns.append(Column("", "The values are email addresses.", "email"))
        elif target.endswith("_at") and values and not any(map(_DAY.search, values)):
            columns.append(Column("", "The name could match, but the values are no dates."))
        else:
            columns.append(Column(target, "The name matches." if target else "No field has this name."))
    if any(each.field == "email" for each in columns):
        return [replace(each, question="") for each in columns]
    return columns


def _may_be_customers(name: str, values: list[str]) -> bool:
    return bool(values) and not _OF_OTHERS.search(name) and all(re.fullmatch(r"[^@]*@[^@]*", each) for each in values)


def _by_values(name: str, values: list[str], fields: list[str]) -> str:
    words = set(map(folded, values))
    if "message" in fields and all(re.fullmatch(f"{PRIVATE}|{PUBLIC}", word) for word in words):
        return "private" if any(re.fullmatch(PRIVATE, word) for word in words) else ""
    for topic in ("status", "priority"):  # such as "Ticket state" or "Priority level"
        if (
            topic not in fields
            and re.search(topic[:4], name)
            and any(foreign_words.ticket_suggestion(topic, each, "") for each in values)
        ):
            return topic
    of_customer = _OF_CUSTOMER.search(name) and not _OF_OTHERS.search(name)
    return "email" if "email" not in fields and of_customer and all("@" in each for each in values) else ""


def _in_context(header: Sequence[str], fields: list[str], sample: Sequence[Sequence[str]]) -> list[str]:
    """Decide the names whose meaning depends on the other columns."""
    names, keys = list(map(folded, header)), [key_of(name.partition(" {")[0]) for name in header]
    key = [fields.index(each) for each in ("number", "record") if each in fields][:1]
    texts = [at for at, field in enumerate(fields) if field in ("body", "message", "note")]
    rows = {tuple(row[at] for at in key + texts) for row in sample if key and row[key[0]]}
    repeats = len({row[0] for row in rows}) < len(rows)  # one ID with different texts
    senders = {} if repeats else _senders_as_customers(fields)
    has_messages = repeats or bool(_MESSAGE_FLAGS & set(fields)) or ("author" in fields and not senders)
    other = {"parentid": "", **senders}
    if "parentid" in names and "message" in fields and "number" not in fields:  # Salesforce's comments and e-mails
        other = {"id": "", "subject": "", "status": ""}
    elif "subject" not in fields and {"partnerid", "customer", "accountname", "accountid"} & set(names):
        other["name"] = "subject"
    if repeats and "message" not in fields:
        other |= dict.fromkeys(("note", "notes") if "note" in fields else ("description",), "message")
    elif not has_messages and "body" not in fields and "subject" in fields:
        other |= dict.fromkeys(("message", "body", "text", "content", "nachricht"), "body")
    if has_messages and fields.count("created_at") > 1:
        other |= dict.fromkeys(("date", "datum", "timestamp"), "message_at")
    if source_of(header) == "Odoo":  # the company that runs the desk
        other |= {"company": "", "company id": ""}
        if "full_name" not in fields:  # "Partner Name" in the Spanish and the Dutch of OCA's helpdesk
            other |= dict.fromkeys(("nombredelaempresa", "relatienaam"), "full_name")
    if "subject" in names:  # Freshdesk's summary is for agents only
        other["summary"] = "note"
    if "ticket title" in keys:  # the subject is a category in Dynamics
        other["topic"] = ""
    return [other.get(name, other.get(key, field)) for name, key, field in zip(names, keys, fields, strict=True)]


def _senders_as_customers(fields: Sequence[str]) -> dict[str, str]:
    """Return the fields for names such as "From", in a file with one row for each ticket and no other address."""
    has_messages = "message" in fields and _MESSAGE_FLAGS & set(fields)
    if "subject" not in fields or "email" in fields or has_messages:
        return {}
    found = {
        "from": "contact",
        "fromemail": "email",
        "fromaddress": "email",
    }  # "From" can have the name and the address
    if not {"full_name", "contact"} & set(fields):
        found |= dict.fromkeys(("fromname", "sender", "author", "authorname", "autor", "createdby"), "full_name")
        found["authoremail"] = "email"
    return found


def missing(fields: Sequence[str]) -> list[str]:
    """The required fields that have no column. Messages for imported tickets need only the ID."""
    has_id = bool({"number", "record"} & set(fields))
    return [] if {"subject", "body"} & set(fields) or (has_id and {"message", "status"} & set(fields)) else ["subject"]
