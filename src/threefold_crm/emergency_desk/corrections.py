"""Tells an employee's correction of a customer from a change in the application, as parts of SQL statements.

The desk keeps the hash of each field as the application last sent it. A feed writes only the fields whose hash is new,
so a correction lasts until the application changes that field. A field that differs from its hash is a correction.

The statements call the contact ``c``, its account ``a``, its row of crm.desk_customers ``k``, and its fed row ``f``.
"""

from __future__ import annotations

from typing import Final

from threefold_crm.model.phone_numbers import SEPARATOR
from threefold_crm.model.record_types import NO_COMPANY

# Each field of a feed, with its value at the desk. The order is that of the stored hashes, so it never changes.
_AT_DESK: Final = {
    "name": "c.full_name",
    "email": "c.email",
    "phone": "c.phone",
    "other_phones": f"array_to_string(c.other_phones, '{SEPARATOR}')",
    "language": "c.language",
    "company": f"nullif(a.name, '{NO_COMPANY}')",
    "city": "a.city",
    "country": "a.country",
}
_PLACES: Final = {name: place for place, name in enumerate(_AT_DESK, start=1)}

SENT_HASHES: Final = f"ARRAY[{', '.join(f'crm.desk_hash({name})' for name in _AT_DESK)}]"
_LINES: Final = ", ".join(
    f"""CASE WHEN crm.desk_hash({value}) IS DISTINCT FROM k.sent_hashes[{_PLACES[name]}]
        THEN '{name}: ' || coalesce(nullif({value}, ''), '(removed)') END"""
    for name, value in _AT_DESK.items()
)
# One line for each corrected field, such as "phone: 0171 5559999". Null without a correction.
DESCRIPTION: Final = f"CASE WHEN k.sent_hashes IS NOT NULL THEN nullif(concat_ws(E'\\n', {_LINES}), '') END"


def is_changed(*names: str) -> str:
    """Return the condition that the application has changed one of these fields, or that the customer is new."""
    differences = [f"f.sent_hashes[{_PLACES[name]}] IS DISTINCT FROM f.last_hashes[{_PLACES[name]}]" for name in names]
    return f"(f.last_hashes IS NULL OR {' OR '.join(differences)})"


def value_after_feed(name: str) -> str:
    """Return the expression for a field's new text: the application's if it has changed that, else the desk's."""
    return f"CASE WHEN {is_changed(name)} THEN f.{name} ELSE {_AT_DESK[name]} END"
