"""Fills in a saved reply or a script for one customer, and leaves a visible gap for each missing value. Pure.

A gap is plain text, such as ``[first name]``, so a draft keeps it. pages/static/gaps.js warns before one is sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from threefold_crm.model.phone_numbers import is_number
from threefold_crm.readiness.outreach.texts import first_name, is_title
from threefold_crm.readiness.plan import placeholders

_STAND_INS: Final = ("Unknown sender", "Erased person", "(No customer)")  # the CRM's names for contacts without one


def fill(text: str, values: Mapping[str, str | None]) -> str:
    """Replace all placeholders. One that ``values`` lacks becomes a gap such as ``[unknown field: firstname]``."""
    gaps = {name: f"[unknown field: {name.strip('{} ')}]" for name in placeholders.unknown(text, values)}
    known = {name: (value or "").strip() or f"[{name.replace('_', ' ')}]" for name, value in values.items()}
    return placeholders.fill(text, gaps | known)


def names_of(contact: Mapping[str, Any]) -> dict[str, str]:
    """Return the values of ``{name}`` and ``{first_name}``.

    Both are empty if the name is an address or a number. "Dr. Keller" and "M. Keller" have no first name.
    """
    name = contact.get("full_name", "")
    if name in (*_STAND_INS, contact.get("phone")) or "@" in name or is_number(name):
        name = ""
    first, words = first_name(name), name.partition(",")[0].split()
    is_surname = len(words) > 1 and first not in words[:-1]
    is_initial = first.endswith(".") or (len(first) == 1 and first.isupper())
    is_particle = first.islower() and not name.islower()  # "Frau von Berg"
    is_only_title = first == name and (len(name.split()) > 1 or is_title(name))
    return {"name": name, "first_name": "" if is_surname or is_initial or is_particle or is_only_title else first}
