"""Notes that also say what kind they are, so that a command can tell a person each fact once. Pure.

Each is a text like any other note. JSON, the log and a receiver that does not know the kinds get all of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Self


class Detail(str):
    """A note that needs no action, and reports no fault."""

    __slots__ = ()


class InResult(str):
    """A note whose content the result of the work has too."""

    __slots__ = ()


class Doubt(InResult):
    """A note that a recovery may lack commits. ``reason`` says why in a user's words, as a clause."""

    reason = ""
    start: tuple[int, datetime] | None = None

    def since(self, position: int, at: datetime) -> Self:
        """Set the position in the WAL and the time before which nothing is in doubt, and return the note."""
        self.start = (position, at)
        return self

    def because(self, reason: str) -> Self:
        """Set the reason, and return the note."""
        self.reason = reason
        return self


class FilesDoubt(InResult):
    """A note that a recovery may lack something other than its last commits, such as the files of its rows."""

    __slots__ = ()


class Lack(InResult):
    """A note that a recovery is known to lack saved data. The command then ends with an error."""

    __slots__ = ()


class Omission(InResult):
    """A note that a recovery leaves something out, or cannot vouch for it, although nothing points to a loss."""

    __slots__ = ()


class Waiting(str):
    """A note that the work waits, and why. A command shows it also for a child whose other notes it omits."""

    __slots__ = ()


class StoreAway(str):  # noqa: SLOT000 - a subclass of str can have no slot
    """A note that a request to ``store`` has failed. A store that is away causes one in each step of the work."""

    store = ""

    def about(self, store: str) -> Self:
        """Set the store's name, and return the note."""
        self.store = store
        return self


def kind_fields(note: str) -> dict[str, Any]:
    """Return the JSON fields that tell another process a note's kind."""
    if isinstance(note, StoreAway):
        return {"store_away": note.store}
    if isinstance(note, Waiting):
        return {"waiting": True}
    return {"detail": True} if isinstance(note, Detail) else {}


def with_kind(text: str, fields: Mapping[str, Any]) -> str:
    """Give a note the kind that `kind_fields` has described."""
    if store := fields.get("store_away"):
        return StoreAway(text).about(store)
    return Detail(text) if fields.get("detail") else text
