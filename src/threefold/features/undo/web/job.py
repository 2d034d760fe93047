"""One job of `threefold records serve`: its request, progress and result, and their JSON."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Any, Literal

from threefold.features.undo.results import Author, LoggedChange
from threefold.features.undo.role_login import NeedsLogin
from threefold.features.undo.web.queries import Query, QueryResult
from threefold.kernel.errors import ThreefoldError
from threefold.ui.web.undo.backend import Json


@dataclass(slots=True)
class JobProgress:
    """The `Progress` of a job, which keeps the current step and the notes for the pages and the API."""

    text: str = "waiting for an earlier request"
    done: int = 0
    total: int | None = None
    notes: list[str] = field(default_factory=list)

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        """Begin the next step of the job, and show ``text`` for it with a progress of zero."""
        del name, unit
        self.text, self.done, self.total = text, 0, total

    def advance(self, amount: int) -> None:
        """Add ``amount`` to the work that is done in the current step."""
        self.done += amount

    def note(self, text: str) -> None:
        """Keep a remark for the user, which is shown with the job."""
        self.notes.append(text)


@dataclass(slots=True)
class Job:
    """One query, preview or apply that runs in the background, with its progress and its result or error."""

    id: str
    kind: str
    fields: dict[str, str]  # as they were typed
    author: Author
    started: datetime
    applies: bool = False
    query: Query | None = None  # None: the fields are invalid
    state: Literal["running", "done", "failed", "cancelled"] = "running"
    progress: JobProgress = field(default_factory=JobProgress)
    result: QueryResult | None = None
    error: ThreefoldError | None = None
    ended: float | None = None  # monotonic
    seconds: float = 0.0  # of its work, without the wait for earlier jobs
    apply_job: str | None = None  # the job that applies this preview
    role: str | None = None  # of a typed login; held_logins.py has its password
    change: LoggedChange | None = None  # from the job that asked for this login

    def as_json(self) -> Json:
        """Return the job as the API and the pages see it. It contains no password."""
        return {
            "id": self.id,
            "kind": self.kind,
            "fields": self.fields,
            "started": self.started.isoformat(),
            "state": self.state,
            "applies": self.applies,
            "apply_job": self.apply_job,
            "role": self.role,
            "progress": asdict(self.progress),
            "result": to_json(self.result) if self.result else None,
            "error": error_json(self.error) | _login_json(self.error) if self.error else None,
        }


def error_json(error: ThreefoldError) -> Json:
    """Return an error in the API's format: its kind, its message and its hint."""
    return {"kind": error.kind, "error": error.message, "hint": error.hint}


def _login_json(error: ThreefoldError) -> Json:
    """Return the field ``login`` for an error that another database login can solve, or else nothing."""
    if not isinstance(error, NeedsLogin):
        return {}
    return {"login": {"role": error.role, "remedy": error.remedy, "change": error.change and to_json(error.change)}}


def to_json(result: Any) -> Json:
    """Convert a dataclass of undo/results.py to a dictionary with the types that a JSON parser returns."""
    return asdict(result, dict_factory=lambda pairs: {name: _json_value(value) for name, value in pairs})


def _json_value(value: object) -> object:
    """Convert a field's value for JSON: a time becomes ISO 8601 text, and a tuple a list."""
    if isinstance(value, datetime):
        return value.isoformat()
    return list(value) if isinstance(value, tuple) else value
