"""Reads the names and addresses in the headers of a message. Pure."""

from __future__ import annotations

import re
from email import utils
from typing import Final, NamedTuple

from threefold_crm.mail_in import charsets
from threefold_crm.mail_in.mime import Part

_MAX_LENGTH: Final = 200  # of a name and an address
_MAX_PEOPLE: Final = 100  # of one header
ADDRESS: Final = re.compile(r"[^\s@<>\",;:()\[\]\\]{1,64}@(?:[\w-]{1,63}\.){1,10}[\w-]{1,63}")
# A Python with strict parsing returns no address at all for a malformed header, and `first_in` repairs those.
_LENIENT: Final = {"strict": False} if getattr(utils, "supports_strict_parsing", False) else {}
# One entry of a list of addresses. Outlook separates them with semicolons.
_ENTRY: Final = re.compile(r'(?>"(?>\\.|[^"\\]){0,300}+"|\([^()]*+\)|[^,;])++')


class Person(NamedTuple):
    """A name and an e-mail address from a header. The address is in lower case."""

    name: str
    address: str


def all_in(headers: Part, name: str, label: str) -> tuple[Person, ...]:
    """Each valid address of a header once. Entries are read singly, so that an invalid one does not hide the others."""
    people: dict[str, Person] = {}
    surname = ""  # of "Roth, Hanna <address>" without quotation marks
    for entry in _ENTRY.findall(",".join(map(str, headers.get_all(name, [])[:5])))[: 2 * _MAX_PEOPLE]:
        person = first_in(surname + entry if "<" in entry else entry, label)
        surname = "" if "@" in entry or ":" in entry else f"{entry},"
        if person.address:
            people.setdefault(person.address, person)
    return tuple(people.values())[:_MAX_PEOPLE]


def first_in(header: str, label: str) -> Person:
    """The name and the address in a header. Words are decoded last, so that a name cannot pose as the address."""
    try:
        pairs = utils.getaddresses([header[:1000]], **_LENIENT)
    except RecursionError:  # nested comments
        pairs = []
    in_brackets = re.search(r"<([^<>]*)>[^<>]*$", header) if header.count("<") == 1 else None
    if in_brackets and len(pairs) != 1:  # a comma or an address in a name without quotation marks
        pairs = [(header[: in_brackets.start()], in_brackets[1])]
    for name, address in pairs:
        decoded = charsets.clean(charsets.decode(address.encode("latin-1", "surrogateescape"))).strip().lower()
        if ADDRESS.fullmatch(decoded) and len(decoded) <= _MAX_LENGTH:
            return Person(charsets.header_text(name, label).strip("\"' ")[:_MAX_LENGTH].strip(), decoded)
    return Person(charsets.header_text(header, label).strip("<> ")[:_MAX_LENGTH].strip(), "")


def in_text(line: str) -> Person:
    """The person in a header line that a mail program has written into a text, also with a link after the address."""
    line = re.sub(r"\[(?:mailto:)?([^\]@]*@[^\]]*)\]", r"<\1>", re.sub(r" ?<mailto:[^<>]*>", "", line[:1000]))
    line = re.sub(r"<\s*([^<>\s]*)\s*>", r"<\1>", line.replace("*", ""))
    return first_in(line.encode(errors="replace").decode("ascii", "surrogateescape"), "")
