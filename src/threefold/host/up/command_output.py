"""Reads the JSON lines of a `threefold` command that `up` runs as a child process."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from threefold.kernel.errors import BadInput, Damaged, Fenced, NotFound, Refused, Unavailable
from threefold.kernel.output.notes import Detail, Waiting, with_kind
from threefold.storage.stores.connecting.caller import CALLER

# An error of the command is raised here with the same class, and so with the same exit code.
_KINDS: Final = {error.kind: error for error in (BadInput, Refused, Fenced, Unavailable, Damaged, NotFound)}


class CommandOutput:
    """Passes each step and note to ``note``, and keeps only the outcome: a scrub reports its progress for days."""

    def __init__(self, verb: str, note: Callable[[str], None]) -> None:
        self._verb = verb
        self._note = note
        self._result: dict[str, Any] | None = None
        self._error: dict[str, Any] | None = None  # unless a result followed it

    def add(self, _process: str, line: str) -> None:
        found = _object(line)
        kind = found.get("type")
        if kind == "result":
            self._result, self._error = found, None
        elif kind == "error":
            self._error = found
        elif kind == "note" and found.get("waiting"):
            CALLER.get().note(Waiting(found.get("text", "")))
        elif kind == "note":
            self._note(with_kind(f"  {found.get('text', '')}", found))
        elif kind == "progress" and not found.get("done"):
            self._note(Detail(f"  {found.get('text', '')}"))

    def result(self, last_line: str, *, despite_error: bool) -> dict[str, Any]:
        """The command's result. Raises its error; with ``despite_error``, only if it has no result."""
        if self._result is not None and (despite_error or self._error is None):
            return self._result
        if self._error is None:
            raise Unavailable(f"{self._verb} returned no result: {last_line}")
        kind = _KINDS.get(str(self._error.get("kind")), Unavailable)
        raise kind(f"{self._verb}: {self._error.get('error')}", hint=str(self._error.get("hint", "")))


def _object(line: str) -> dict[str, Any]:
    """Parse a line of a command's output; empty if it is not JSON, such as a Python warning."""
    with suppress(ValueError):
        found = json.loads(line)
        return dict(found) if isinstance(found, dict) else {}
    return {}
