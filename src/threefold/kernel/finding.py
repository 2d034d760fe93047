"""The one type in which every check reports its result. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """How much a finding matters, from the least to the most."""

    OK = "ok"  # the check has passed
    NOTE = "note"  # worth knowing, and no fault
    WARNING = "warning"
    UNKNOWN = "unknown"  # it could not be measured whether commits are protected
    CRITICAL = "critical"

    @property
    def rank(self) -> int:
        """Return a number that is higher for a graver severity."""
        return list(Severity).index(self)


@dataclass(frozen=True, slots=True)
class Finding:
    """What a check has found.

    ``id`` stays the same across runs and releases, because alerts and the settings refer to it. It names the kind, and
    after a slash what is concerned: "store-room/S1". ``cause`` says what was observed, ``consequence`` what follows for
    the user, and ``remedy`` what solves it. ``subject`` is a label for a table, such as "store S1". ``since_s`` says
    for how long the finding has applied, if that is known.

    An alert waits for [alerts] delay, or for ``min_delay_s`` if that is longer. With ``at_once``, it does not wait. A
    note with ``min_delay_s`` is a reminder: it raises an alert after that time.
    """

    id: str
    severity: Severity
    cause: str
    remedy: str = ""
    consequence: str = ""
    subject: str = ""
    since_s: float | None = None
    min_delay_s: float = 0.0
    at_once: bool = False

    @property
    def kind(self) -> str:
        """Return the first part of the id: "store-room" for "store-room/S1"."""
        return self.id.partition("/")[0]

    @property
    def text(self) -> str:
        """Return the cause and the consequence as one line."""
        return f"{self.cause}: {self.consequence}" if self.consequence else self.cause

    @property
    def is_reminder(self) -> bool:
        """Return whether this is a note that raises an alert once it has lasted."""
        return self.severity is Severity.NOTE and self.min_delay_s > 0

    @property
    def is_fault(self) -> bool:
        """Return whether a person should act on the finding."""
        return self.severity not in {Severity.OK, Severity.NOTE}


def gravest_first(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Sort findings by their severity, and keep the order of those with the same one."""
    return tuple(sorted(findings, key=lambda each: -each.severity.rank))
