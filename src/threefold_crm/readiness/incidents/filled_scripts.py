"""The approved scripts of the open incidents, filled in for one customer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from psycopg import sql

from threefold_crm.readiness import text_gaps
from threefold_crm.readiness.incidents import incidents
from threefold_crm.readiness.outreach.texts import time_text
from threefold_crm.readiness.plan.approved_scripts import approved_scripts
from threefold_crm.readiness.plan.placeholders import PLACEHOLDERS
from threefold_crm.request_context import Connection, Row

_MAX_INCIDENTS: Final = 5
_CONTACT: Final = """
    SELECT c.full_name, c.phone, c.language, a.name AS company
    FROM crm.contacts c LEFT JOIN crm.accounts a ON a.id = c.account_id AND a.deleted_at IS NULL
    WHERE c.id = %s AND c.deleted_at IS NULL"""
_CASE: Final = sql.SQL("""
    SELECT c.contact_id, c.subject AS issue, p.name AS product
    FROM crm.{} c LEFT JOIN crm.products p ON p.id = c.product_id WHERE c.id = %s AND c.deleted_at IS NULL""")


@dataclass(frozen=True, slots=True)
class IncidentScripts:
    """The scripts of one open incident, filled in for one customer.

    Each script has a ``text``, in which a value that is not known is a gap such as ``[first name]``.
    """

    incident: Row
    language: str
    scripts: list[Row]


async def customer_of(connection: Connection, contact: UUID | None, kind: str, case: UUID | None) -> Row:
    """What scripts can say about a contact, or about a case of the type ``kind`` and its contact."""
    found: Row = {}
    if case is not None:
        found = await (await connection.execute(_CASE.format(sql.Identifier(kind)), (case,))).fetchone() or {}
    if contact := found.get("contact_id", contact):
        found |= await (await connection.execute(_CONTACT, (contact,))).fetchone() or {}
    return found


async def for_customer(connection: Connection, customer: Row, channel: str, now: datetime) -> list[IncidentScripts]:
    """Return the approved scripts of each open incident, filled in for the customer.

    An empty ``channel`` means all channels. ``now`` must be in the time zone in which the next update is written.
    """
    found = []
    language = customer.get("language", "")
    for incident in await incidents.listed(connection, _MAX_INCIDENTS, only_open=True):
        values = _values(incident, customer, now)
        scripts = in_language(await approved_scripts(connection, incident["scenario"], channel), language)
        filled = [script | {"text": text_gaps.fill(script["body"], values)} for script in scripts]
        found.append(IncidentScripts(incident, language, filled))
    return found


def in_language(scripts: Sequence[Row], language: str) -> list[Row]:
    """Select for each channel the scripts in the customer's language, else those in English, else all.

    An unknown customer gets all scripts, the English ones first.
    """

    def rank(script: Row) -> int:
        own, wanted = (each.lower().replace("_", "-") for each in (script["language"], language))
        return [own == wanted, own.split("-")[0] == wanted.split("-")[0], own.startswith("en"), True].index(True)

    best: dict[str, int] = {}
    for script in scripts:
        best[script["channel"]] = min(rank(script), best.get(script["channel"], rank(script)))
    return sorted((each for each in scripts if not language or rank(each) == best[each["channel"]]), key=rank)


def _values(incident: Row, customer: Row, now: datetime) -> dict[str, str | None]:
    promised: datetime | None = incident["next_update_at"]
    known = customer | {
        **text_gaps.names_of(customer),
        "incident": incident["title"],
        "next_update": time_text(promised, now.tzinfo or UTC) if promised and promised > now else "",
    }
    return {key: known.get(key) for key in PLACEHOLDERS}
