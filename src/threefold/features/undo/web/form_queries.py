"""Converts the text fields of a form to a call of the records service.

Times are resolved here, once. So the apply of "10 minutes ago" restores the moment that its preview showed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final, Literal
from zoneinfo import ZoneInfo

from threefold.features.undo.names import parse_local_moment
from threefold.features.undo.records_results import (
    Author,
    ChangeList,
    RestoreRequest,
    RowHistory,
    SearchResult,
    UndoRequest,
    WriteReport,
)
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_session import RoleLogin
from threefold.kernel.errors import BadInput
from threefold.kernel.output.progress import Progress
from threefold.ui.web.undo.job_view import MAX_ROWS

JobKind = Literal["changes", "find", "history", "undo", "restore"]
_FIELDS: Final = {
    "changes": ("since", "until", "table"),
    "find": ("text", "at", "table"),
    "history": ("table", "key", "since"),
    "undo": ("transaction", "table", "keys", "remove_created", "rows", "restore_files", "at"),
    "restore": ("table", "keys", "to", "rows", "restore_files"),
}
_DEFAULT_PERIOD: Final = timedelta(hours=1)
_MAX_TRANSACTION_DIGITS: Final = 19


@dataclass(frozen=True, slots=True)
class ChangesQuery:
    """A request for the list of the transactions in a period."""

    since: datetime
    until: datetime | None
    table: str | None


@dataclass(frozen=True, slots=True)
class FindQuery:
    """A request to search the rows of the moment ``at`` for a text."""

    text: str
    at: datetime
    table: str | None


@dataclass(frozen=True, slots=True)
class HistoryQuery:
    """A request for the versions of one row."""

    table: str
    key: str
    since: datetime | None


Query = ChangesQuery | FindQuery | HistoryQuery | UndoRequest | RestoreRequest
QueryResult = ChangeList | SearchResult | RowHistory | WriteReport


def parse_query(kind: str, fields: Mapping[str, str], now: datetime) -> Query:
    """Turn the text ``fields`` of a form into the request for a job of this ``kind``.

    An undo or a restore is always a preview. Raises BadInput.
    """
    _check_fields(kind, fields)
    form = _Form(fields, now)
    match kind:
        case "changes":
            since = form.optional_time("since") or now - _DEFAULT_PERIOD
            return ChangesQuery(since, form.optional_time("until"), form.optional("table"))
        case "find":
            return FindQuery(form.text("text").strip(), form.time("at"), form.optional("table"))
        case "history":
            return HistoryQuery(form.text("table").strip(), form.text("key"), form.optional_time("since"))
        case "undo":
            keys = _keys(fields.get("keys", ""))
            return UndoRequest(
                form.transaction(),
                form.optional("table"),
                keys,
                form.flag("remove_created"),
                rows=form.rows(),
                restore_files=form.flag("restore_files"),
                at=form.optional_time("at"),
            )
        case _:
            return RestoreRequest(
                form.text("table").strip(),
                _keys(form.text("keys")),
                form.time("to"),
                rows=form.rows(),
                restore_files=form.flag("restore_files"),
            )


async def run_query(
    service: RecordsService, query: Query, progress: Progress, author: Author, login: RoleLogin | None
) -> QueryResult:
    """Call the method of the records service that answers this kind of ``query``, and return its result."""
    match query:
        case ChangesQuery():
            return await service.changes(progress, since=query.since, until=query.until, table=query.table, login=login)
        case FindQuery():
            return await service.find(progress, query.text, query.at, table=query.table, login=login)
        case HistoryQuery():
            return await service.history(progress, query.table, query.key, since=query.since, login=login)
        case UndoRequest():
            return await service.undo(progress, query, author, login)
        case RestoreRequest():
            return await service.restore(progress, query, author, login)


def _check_fields(kind: str, fields: Mapping[str, str]) -> None:
    """Raise BadInput for a field that this ``kind`` of job does not have, or that contains a NUL character.

    An unknown field is an error because a misspelt ``keys`` would otherwise select all records.
    """
    for name, text in fields.items():
        if name not in (*_FIELDS[kind], "zone"):
            raise BadInput(f"unknown field {name!r}", hint=f"valid fields: {', '.join(_FIELDS[kind])}, zone")
        if "\0" in text:
            raise BadInput(f"invalid {name}: contains a NUL character", hint="type the text again")


def _keys(text: str) -> tuple[str, ...]:
    """Split a form's text into keys, one for each line. A line break inside CSV quotes belongs to its key."""
    keys: list[str] = []
    for line in text.split("\n"):
        if keys and keys[-1].count('"') % 2:
            keys[-1] += f"\n{line}"
        elif line:
            keys.append(line)
    return tuple(keys)


@dataclass(frozen=True, slots=True)
class _Form:
    """Reads the text fields of a form as typed values. Its methods raise BadInput for an invalid field."""

    fields: Mapping[str, str]
    now: datetime

    def optional(self, name: str) -> str | None:
        """Return a field's text without surrounding blanks, or None if it is missing or empty."""
        return self.fields.get(name, "").strip() or None

    def text(self, name: str) -> str:
        """Return a required field's text as it was typed. Raises BadInput if it is missing or empty."""
        if not self.optional(name):
            raise BadInput(f"the field {name!r} is required", hint="fill it in and send the form again")
        return self.fields[name]

    def time(self, name: str) -> datetime:
        """Read a required field as a moment, in the form's time zone unless the text has its own."""
        return parse_local_moment(self.text(name).strip(), self.now, self._zone())

    def optional_time(self, name: str) -> datetime | None:
        """Read a field as a moment, or return None if it is empty."""
        return self.time(name) if self.optional(name) else None

    def transaction(self) -> int:
        """Read the required field ``transaction`` as the id of the transaction to take back."""
        text = self.text("transaction").strip()
        if not (text.isascii() and text.isdigit() and len(text) <= _MAX_TRANSACTION_DIGITS):
            raise BadInput(f"invalid transaction {text!r}: it must be a number", hint="choose one under Changes")
        return int(text)

    def rows(self) -> int | None:
        """Read the field ``rows``, the number of example rows for each outcome, or return None if it is empty."""
        if (text := self.optional("rows")) is None:
            return None
        if not (re.fullmatch(r"[0-9]{1,9}", text) and 1 <= int(text) <= MAX_ROWS):
            raise BadInput("invalid rows", hint=f"give a number from 1 to {MAX_ROWS}")
        return int(text)

    def flag(self, name: str) -> bool:
        """Read a field that is either "true" or empty as a boolean."""
        if self.optional(name) not in {None, "true"}:
            raise BadInput(f"invalid {name}", hint='send "true", or leave the field out')
        return bool(self.optional(name))

    def _zone(self) -> tzinfo:
        """Return the time zone that the field ``zone`` names, or UTC if it is empty."""
        name = self.optional("zone")
        try:
            return ZoneInfo(name) if name else UTC
        except (KeyError, ValueError, OSError):
            raise BadInput(f"unknown time zone {name!r}", hint="use a zone such as Europe/Berlin") from None
