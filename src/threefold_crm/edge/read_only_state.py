"""The read-only mode of the CRM, set by an administrator in the database or by a flag of this process.

The database's setting survives restarts and switches. It is read whenever the database's servers are checked, so each
edge process follows it within about a second. The mode rejects the changes of users. The CRM's own work (clocks,
webhooks, the audit) continues. Signing in and out also works, so that an administrator can end the mode.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from psycopg.types.json import Jsonb

from threefold_crm.edge.audit import AuditEvent, add
from threefold_crm.edge.edge_errors import ReadOnlyError
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.request_context import Connection, Row, Tx

SELECT_MODE: Final = b"SELECT value FROM edge.settings WHERE name = 'read-only'"
_REASON: Final = "maintenance"
_MAX_REASON_LENGTH: Final = 200
_MAX_WAIT_S: Final = 3600.0
_DEFAULT_WAIT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class ReadOnlyState:
    """Says whether the CRM is in read-only mode, why, and until when.

    ``by_flag`` means that a flag of this process set the mode, for this process only and as long as it runs.
    """

    on: bool = False
    reason: str = ""
    until: datetime | None = None
    by_flag: bool = False

    @property
    def sentence(self) -> str:
        """Return the reason and the end as one text, such as ``maintenance until 2026-11-24 22:00 UTC``."""
        return self.reason + (f" until {self.until:%Y-%m-%d %H:%M} UTC" if self.until else "")

    def as_json(self) -> dict[str, Any]:
        return {
            "read_only": self.on,
            "reason": self.reason or None,
            "until": self.until,
            "by_flag": self.by_flag,
        }


WRITABLE: Final = ReadOnlyState()


def of_row(row: Row | None) -> ReadOnlyState:
    value = dict(row["value"]) if row else {}
    until = value.get("until")
    return ReadOnlyState(
        bool(value.get("on")), str(value.get("reason", "")), datetime.fromisoformat(until) if until else None
    )


def checked(reason: str, until: datetime | None) -> ReadOnlyState:
    """Validate a reason and an end, and return the read-only mode switched on with them. Raises Invalid."""
    text = " ".join(reason.split()) or _REASON
    if len(text) > _MAX_REASON_LENGTH or not text.isprintable():
        raise Invalid("invalid reason", {"reason": f"one line, at most {_MAX_REASON_LENGTH} characters"})
    if until is not None and until.tzinfo is None:
        raise Invalid("the time has no time zone", {"until": "with a time zone, such as 2026-11-24T22:00:00Z"})
    return ReadOnlyState(True, text, until)


async def read(connection: Connection) -> ReadOnlyState:
    return of_row(await (await connection.execute(SELECT_MODE)).fetchone())


async def keep(tx: Tx, mode: ReadOnlyState) -> None:
    value = {"on": mode.on, "reason": mode.reason, "until": mode.until.isoformat() if mode.until else None}
    await tx.connection.execute(
        """INSERT INTO edge.settings (name, value, changed_by) VALUES ('read-only', %s, %s)
           ON CONFLICT (name) DO UPDATE SET value = excluded.value, changed_at = now(), changed_by = excluded.changed_by
        """,
        (Jsonb(value), tx.actor.user),
    )
    what = "read-only-on" if mode.on else "read-only-off"
    await add(tx.connection, AuditEvent(what, tx.actor, detail={"reason": mode.sentence} if mode.on else {}))


def refusal(mode: ReadOnlyState, now: datetime) -> ReadOnlyError:
    wait = _DEFAULT_WAIT_S if mode.until is None else (mode.until - now).total_seconds()
    return ReadOnlyError(
        f"the CRM is read-only: {mode.sentence or _REASON}",
        min(max(wait, 2.0), _MAX_WAIT_S),
        hint="reading still works; changes made in the CRM's pages wait on your device",
    )
