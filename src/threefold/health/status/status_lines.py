"""The pieces of text from which the terminal and the pages build a status. The optional features make them too."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any


class Tone(StrEnum):
    """How a text is coloured. The values are also CSS classes."""

    GOOD = "good"
    WARNING = "warning"
    BAD = "bad"
    UNKNOWN = "unknown"
    NAME = "name"  # no judgement: it only stands out


@dataclass(frozen=True, slots=True)
class StatusLine:
    """A sentence. ``lead`` is the part before it that is shown in the colour of ``tone``.

    Each of ``details`` is shown below it, indented.
    """

    tone: Tone
    text: str = ""
    lead: str = ""
    hint: str = ""
    details: tuple[str, ...] = field(default=(), kw_only=True)

    def __str__(self) -> str:
        return f"{self.lead} {self.text}".strip()


@dataclass(frozen=True, slots=True)
class StatusTable:
    """A table with the headings ``columns``."""

    columns: tuple[str, ...]
    rows: tuple[tuple[StatusLine | str, ...], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LineScope:
    """How much a status says. The default is everything, as for ``--verbose``."""

    is_brief: bool = False
    with_routine: bool = True  # false for `threefold up`, whose processes may still be starting
    stores_fail: bool = False  # the status has said so, which explains each unknown fact
    service_fails: bool = False  # the status has said that the DRaaS server or the database fails


@dataclass(frozen=True, slots=True, kw_only=True)
class SetupItem:
    """One entry of the list. ``key`` is reboot, alerts, watch, stores, attack or drill; ``title`` is the goal.

    ``done`` is None if it is unknown. ``text`` says what is true now. ``command`` completes the entry, after what
    ``text`` asks for, and is empty when it is done. ``page`` is the manual's page about it.
    """

    key: str
    title: str
    done: bool | None
    text: str
    command: str
    page: str

    def record(self) -> dict[str, Any]:
        return asdict(self)
