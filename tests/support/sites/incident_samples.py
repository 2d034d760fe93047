"""A small plan, and the entries that `threefold plan serve` files when a site fails."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any
from uuid import uuid4

from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.plan import approved_scripts, part_types, plan_entries
from threefold_crm.sql.crm_database import Database

_SCRIPTS = {
    "en": "Hello {first_name}, about {issue}: {incident}. We will tell {company} more at {next_update}.",
    "de": "Hallo {first_name} von {company}, zu {issue}: Mehr erfahren Sie {next_update}.",
}


async def write_plan(database: Database) -> None:
    """A board, objectives of 60 s and no loss, two seats, and for a lost site a step and scripts for calls."""
    member = {"name": "Ida Lead", "role": "Incident lead", "phone": "+49 (0)30 123-4567 x8", "substitute": "Sam Second"}
    async with database.write(SYSTEM) as tx:
        await plan_entries.add(tx, part_types.BOARD, member | {"substitute_phone": "+49 170 7654321"})
        await plan_entries.add(tx, part_types.PRIORITIES, {"name": "The CRM", "rto_seconds": 60, "rpo_seconds": 0})
        await plan_entries.add(tx, part_types.AGREEMENTS, {"partner": "Call Help", "terms": "Two desks", "seats": 2})
        await plan_entries.add(
            tx, part_types.STEPS, {"scenario": "site-lost", "text": "Call the board", "owner": member["role"]}
        )
        for language, body in _SCRIPTS.items():
            values = {"scenario": "site-lost", "title": "First answer", "channel": "call", "language": language}
            script = await plan_entries.add(tx, part_types.SCRIPTS, values | {"body": body})
            await approved_scripts.approve(tx, script["id"], script["version"])


def entry(incident: object, at: datetime, kind: str, text: str, **data: Any) -> dict[str, Any]:
    fields = {"kind": kind, "text": text, "author": "Threefold", "data": data}
    return {"id": str(uuid4()), "incident": str(incident), "at": at.isoformat(), **fields}


def site_failure(incident: object, began: datetime, **facts: Any) -> list[dict[str, Any]]:
    """The first entry opens the incident. The site serves after 14 s, and the way back follows after two minutes."""

    def after(seconds: float, kind: str, text: str, **data: Any) -> dict[str, Any]:
        return entry(incident, began + timedelta(seconds=seconds), kind, text, **data)

    switch = {"number": 1, "planned": False, "durability": "sync"} | facts
    return [
        after(8, "opened", "North does not answer.", title="North is lost", scenario="site-lost", began_at=str(began)),
        after(6, "detected", "The database at north does not answer."),
        after(8, "switch", "The switch to south is ordered.", step="ordered", **switch),
        after(9.5, "calls", "Calls go to the second centre.", to="second", ok=True),
        after(14, "switch", "South accepts changes.", step="serving", **switch),
        after(120, "switch", "North accepts changes.", step="serving", number=2, planned=True, durability="sync"),
    ]
