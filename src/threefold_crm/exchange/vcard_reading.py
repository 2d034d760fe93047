"""Converts a vCard file (versions 2.1, 3 and 4) to the rows of a table, one card after another.

Pure.
"""

from __future__ import annotations

import quopri
import re
from collections.abc import Iterable, Iterator
from typing import Final

from threefold_crm.model.errors import Invalid

HEADER: Final = (
    "Name",
    "Email",
    "Phone",
    "Company",
    "Job title",
    "Language",
    "Other emails",
    "Other phones",
    "Is company",
)
_PROPERTY: Final = re.compile(r'(?P<item>[\w-]+\.)?(?P<name>[\w-]+)(?P<parameters>;(?:[^:"]|"[^"]*")*)?:(?P<value>.*)')
_KINDS: Final = ("KIND", "X-ADDRESSBOOKSERVER-KIND", "X-ABSHOWAS")
_USED: Final = ("FN", "N", "EMAIL", "TEL", "ORG", "TITLE", "ROLE", "LANG", "X-ABLABEL", *_KINDS)
_MAX_LINE: Final = 10_000  # longer properties are photographs
_MAX_VALUES: Final = 50
_Card = dict[str, list[tuple[str, str]]]  # the group with the parameters, and the value of each property


def rows(lines: Iterable[str]) -> Iterator[list[str]]:
    """The header and one row for each card of a person or a company."""
    yield list(HEADER)
    card: _Card | None = None
    for line in _unfolded(lines):
        if (found := _PROPERTY.match(line.lstrip("\ufeff"))) is None:
            continue
        name, parameters = found["name"].upper(), (found["parameters"] or "").upper()
        if name == "BEGIN":
            if card:
                yield _row(card)
            card = {}
        elif name == "END" and card is not None:
            yield _row(card)
            card = None
        elif card is not None and name in _USED and len(card.setdefault(name, [])) < _MAX_VALUES:
            card[name].append(((found["item"] or "") + parameters, _decoded(found["value"], parameters)))
    if card is not None:
        raise Invalid("the vCard file is incomplete: its last card has no END:VCARD", hint="export it again")


def _unfolded(lines: Iterable[str]) -> Iterator[str]:
    current, soft_break, old = "", False, False
    for raw in lines:
        line = raw.rstrip("\r\n")
        if soft_break:
            current = current.removesuffix("=") + line
        elif line[:1] in (" ", "\t"):
            current += line if old else line[1:]  # version 2.1 folds at a space and keeps it
        else:
            yield current
            current = line
            old = line.strip().endswith("2.1") if line.upper().startswith("VERSION") else old
        soft_break = line.endswith("=") and "QUOTED-PRINTABLE" in current.partition(":")[0].upper()
        current = current[:_MAX_LINE]
    yield current


def _decoded(value: str, parameters: str) -> str:
    if "QUOTED-PRINTABLE" not in parameters:
        return value
    data = quopri.decodestring(value.encode())
    named = re.search(r"CHARSET=([\w-]+)", parameters)
    try:
        return data.decode(named[1].replace("ISO-8859-1", "cp1252") if named and named[1][-2:] != "15" else "utf-8")
    except (LookupError, UnicodeError):
        return data.decode("cp1252", "replace")


def _row(card: _Card) -> list[str]:
    kinds = {value.lower() for name in _KINDS for value in _values(card, name)}
    if "group" in kinds:
        return []
    family, given, middle, *_ = [*_parts(_first(card, "N")), "", "", ""]
    name = _text(_first(card, "FN")) or " ".join(filter(None, (given, middle, family)))
    emails = [_text(each) for each in _values(card, "EMAIL")] or [""]
    phones = [_text(each).removeprefix("tel:").replace(";ext=", " x") for each in _values(card, "TEL")] or [""]
    role = _text(_first(card, "TITLE") or _first(card, "ROLE"))
    company = _parts(_first(card, "ORG"))[0]
    return [
        name,
        emails[0],
        phones[0],
        company,
        role,
        _first(card, "LANG"),
        ", ".join(emails[1:]),
        "; ".join(phones[1:]),
        "yes" if kinds & {"org", "company"} else "",
    ]


def _values(card: _Card, name: str) -> list[str]:
    """The values of a property, the preferred one first, without fax numbers."""
    found = [each for each in card.get(name, ()) if each[1].strip() and ("FAX" not in each[0] or "VOICE" in each[0])]
    faxes = tuple(item for item, label in card.get("X-ABLABEL", ()) if item and "fax" in label.lower())
    found = [each for each in found if not each[0].startswith(faxes)]
    return [value.strip() for _, value in sorted(found, key=lambda each: _preference(each[0]))]


def _preference(parameters: str) -> int:
    found = re.search(r"PREF(?:=(\d{1,3}))?", parameters)
    return int(found[1] or 1) if found else 101


def _first(card: _Card, name: str) -> str:
    return next(iter(_values(card, name)), "")


def _parts(value: str) -> list[str]:
    return [_text(part) for part in re.split(r"(?<!\\);", value)]


def _text(value: str) -> str:
    return " ".join(re.sub(r"\\(.)", lambda found: " " if found[1] in "nN" else found[1], value).split())
