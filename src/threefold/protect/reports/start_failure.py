"""The error with which a server has ended, as start_marks.py saves it for the rules of the status. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

GUARD: Final = "guard"  # the other servers go by their standby names


@dataclass(frozen=True, slots=True, kw_only=True)
class StartFailure:
    """The error with which the server ``process`` has ended ``age_s`` seconds ago."""

    process: str
    message: str
    hint: str
    age_s: float
