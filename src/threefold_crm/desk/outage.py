"""Writes the site's silence and its return into the open incidents. An exercise gets neither."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final
from uuid import uuid5

from threefold.kernel.output.words import moment
from threefold_crm.readiness.incidents import tables
from threefold_crm.readiness.incidents.timeline import file_entries
from threefold_crm.request_context import Connection, Row, Tx

# The scenarios whose outage ends when the same database is back, and those whose outage ends with a recovery.
_ENDED_BY_RETURN: Final = frozenset({"site-lost", "database-down", "other"})
_ENDED_BY_RECOVERY: Final = _ENDED_BY_RETURN | {"data-damaged", "attack"}
_RELAPSE: Final = timedelta(hours=1)
_OPEN: Final = """
    SELECT i.*, began_at = created_at AS began_by_default, EXISTS (
        SELECT FROM crm.incident_entries e WHERE incident_id = i.id AND e.at = i.restored_at AND data ? 'recovered'
    ) AS restored_by_desk
    FROM crm.incidents i WHERE state = 'open' AND duplicate_of IS NULL AND NOT exercise"""
_LACKS_SILENCE: Final = "NOT EXISTS (SELECT FROM crm.incident_entries WHERE incident_id = i.id AND at = %s)"


async def is_noted(connection: Connection, noticed_at: datetime) -> bool:
    """Return whether each open incident has the silence that was noticed at this time."""
    return not (await connection.execute(f"{_OPEN} AND {_LACKS_SILENCE}", [noticed_at])).rowcount


async def note_silence(tx: Tx, since: datetime, noticed_at: datetime) -> None:
    """Add the silence to each open incident that lacks it, and correct the times that no person has entered."""
    for incident in await _open_incidents(tx):
        text = f"The site has been silent since {moment(since.replace(microsecond=0))}."
        began_at, restored_at = incident["began_at"], incident["restored_at"]
        if incident["began_by_default"] and since < began_at:
            began_at = since
            text += " The outage counts from then."
        if incident["restored_by_desk"] and since - restored_at < _RELAPSE:
            restored_at = None
            text += " Its return did not last, so the outage goes on."
        if await _file(tx, incident, f"silent {since}", {"at": noticed_at, "kind": "detected", "text": text}):
            statement = "UPDATE crm.incidents SET began_at = %s, restored_at = %s WHERE id = %s"
            await tx.connection.execute(statement, [began_at, restored_at, incident["id"]])


async def note_return(tx: Tx, since: datetime, host: str, *, is_recovered: bool, was_silent: bool) -> None:
    """Add to each open incident that the database runs again, after its last heartbeat at ``since``."""
    for incident in await _open_incidents(tx):
        text = f"The site reports again from {host}, and its database runs."
        if is_recovered:
            text = f"The database was recovered or has failed over. The site reports again from {host}."
        entry: Row = {"at": tx.now, "kind": "note"}
        # Without a silence, it may be a cluster's switch to a replica that has the same damage.
        ending = _ENDED_BY_RECOVERY if is_recovered and was_silent else _ENDED_BY_RETURN
        if incident["scenario"] in ending and incident["restored_at"] is None:
            entry["data"] = {"recovered": host}
            text += " This ends the outage. If the application starts later, correct “Service restored”."
        await _file(tx, incident, f"back {since}", entry | {"text": text})


async def _open_incidents(tx: Tx) -> list[Row]:
    await tables.lock(tx)
    return await (await tx.connection.execute(_OPEN)).fetchall()


async def _file(tx: Tx, incident: Row, event: str, entry: Row) -> bool:
    """Add an entry once for each incident and event, and return whether it is new."""
    return bool(await file_entries(tx, [entry | {"id": uuid5(incident["id"], event), "incident": incident["id"]}]))
