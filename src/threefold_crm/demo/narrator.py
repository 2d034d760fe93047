"""The interface through which the demo reports: the command line shows it on a terminal, as lines, or as JSON."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol


@dataclass(frozen=True, slots=True)
class DemoPicture:
    """The current state, updated every half second."""

    acked: int = 0  # changes acknowledged so far
    per_second: Sequence[int] = ()  # the last values, the newest at the end
    p50_ms: float = 0.0
    p99_ms: float = 0.0  # over the last seconds
    processes: Mapping[str, str] = field(default_factory=dict)  # name → running, stopped, gone, ...
    missing: Mapping[str, int] = field(default_factory=dict)  # store → number of objects that it lacks


class Narrator(Protocol):
    def act(self, number: int, title: str, why: str) -> None:
        """Begin an act; ``why`` explains what it shows."""
        ...

    def say(self, text: str, **facts: Any) -> None:
        """Report an event; ``facts`` are for the JSON output."""
        ...

    def doing(self, text: str) -> None:
        """Report a step that takes a while."""
        ...

    def picture(self, picture: DemoPicture) -> None: ...
