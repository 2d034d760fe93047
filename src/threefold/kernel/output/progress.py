"""The interface for reporting progress. The command line shows it as a progress bar, as JSON lines, or not at all.

Pure.
"""

from __future__ import annotations

from typing import Protocol


class Progress(Protocol):
    """Receives the progress of a long operation, step by step, to show it to the user.

    A step has a stable name for programs (``fetch-wal``) and a unit (``bytes``, ``files``, ``objects``).
    """

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        """Start a new step, which ends the previous one."""
        ...

    def advance(self, amount: int) -> None:
        """Add ``amount`` to what is done of the current step."""
        ...

    def note(self, text: str) -> None:
        """Show a message to the user immediately, for example that a damaged copy was replaced."""
        ...


class NoProgress:
    """A `Progress` that shows nothing."""

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        """Ignore the start of a step."""

    def advance(self, amount: int) -> None:
        """Ignore the progress within a step."""

    def note(self, text: str) -> None:
        """Ignore a message for the user."""
