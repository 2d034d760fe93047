"""Entries of a timeline as JSON objects, and what they say about the service and the calls. Pure.

The stores keep entries in this form, so its field names are part of a format.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from threefold_crm.request_context import Row

CENTRES: Final = {"main": "the main centre", "second": "the second centre"}
MAX_TEXT: Final = 10_000
_NOT_STORABLE: Final = re.compile("[\x00\ud800-\udfff]")


def as_entry(row: Row) -> dict[str, Any]:
    return {
        "id": str(row["id"]),
        "incident": str(row["incident_id"]),
        "at": row["at"].astimezone(UTC).isoformat(),
        **{name: row[name] for name in ("kind", "text", "author", "data")},
    }


def row_of(entry: Mapping[str, Any]) -> Row | None:
    """The entry as a row of crm.incident_entries; None if it is invalid."""
    try:
        row: Row = {
            "id": UUID(str(entry["id"])),
            "incident_id": UUID(str(entry["incident"])),
            "at": time_of(entry["at"]),
            "kind": storable(str(entry["kind"])),
            "text": storable(str(entry.get("text") or ""))[:MAX_TEXT],
            "author": storable(str(entry.get("author") or "Threefold")),
            "data": storable(dict(entry.get("data") or {})),
        }
    except (KeyError, TypeError, ValueError):
        return None
    return row if row["at"] is not None else None


def time_of(value: object) -> datetime | None:
    """An ISO 8601 time; None for any other value. A time without a zone is in UTC."""
    try:
        at = datetime.fromisoformat(str(value))
    except ValueError:
        return None
    return (at if at.tzinfo else at.replace(tzinfo=UTC)) if 1900 <= at.year <= 9000 else None


def storable(value: Any) -> Any:
    """The value in JSON's types, without the characters and numbers that PostgreSQL refuses."""
    if isinstance(value, Mapping):
        return {storable(str(name)): storable(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [storable(each) for each in value]
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if value is None or isinstance(value, int):
        return value
    return value.isoformat() if isinstance(value, datetime) else _NOT_STORABLE.sub("\ufffd", str(value))


def restores_service(entry: Row) -> bool:
    """Whether the entry says that another site serves, or that the failed one is back."""
    return (entry["kind"] == "switch" and entry["data"].get("step") == "serving") or "recovered" in entry["data"]


@dataclass(frozen=True, slots=True)
class CallState:
    """Says to which call centre the calls go, according to a timeline.

    ``moved`` is the last switch that succeeded, and ``failed`` a later one that failed. ``waiting`` is a request
    without an answer.
    """

    moved: Row | None = None
    failed: Row | None = None
    waiting: Row | None = None

    @property
    def centre(self) -> str:
        return "second" if self.moved and self.moved["data"].get("to") == "second" else "main"


def call_state(entries: Sequence[Row]) -> CallState:
    """Work out from the entries of a timeline, oldest first, where the calls go and whether a request waits.

    Only the newest request counts. A later switch to the same centre also answers it.
    """
    switches = [each for each in entries if each["kind"] == "calls"]
    done = [each for each in switches if each["data"].get("ok")]
    failed = switches[-1] if switches and not switches[-1]["data"].get("ok") else None
    request = next((each for each in reversed(entries) if each["kind"] == "calls-requested"), None)
    answered = request is None or (
        any(each["data"].get("request") == str(request["id"]) for each in switches)
        or any(each["at"] >= request["at"] and each["data"].get("to") == request["data"].get("to") for each in done)
    )
    return CallState(done[-1] if done else None, failed, None if answered else request)
