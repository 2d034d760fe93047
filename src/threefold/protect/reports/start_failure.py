"""The error with which a server has ended, as start_marks.py saves it for the rules of the status. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_RECENT_S: Final = 600.0
GUARD: Final = "guard"  # the other servers go by their standby names


@dataclass(frozen=True, slots=True, kw_only=True)
class StartFailure:
    """The error with which the server ``process`` has ended ``age_s`` seconds ago."""

    process: str
    message: str
    hint: str
    age_s: float

    @property
    def is_recent(self) -> bool:
        """Return whether the error is likely to apply still. An old one may be of a start that nobody repeated."""
        return self.age_s <= _RECENT_S
