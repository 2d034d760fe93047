"""The site that serves a page: its name, its epoch, the age of its data, and whether it accepts changes. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from threefold.crm.model.protection import ProtectionState
from threefold.kernel.words import duration

# The server monitor sends this query with each check. Real incidents come before exercises.
OPEN_INCIDENTS: Final = b"""
    SELECT json_agg(i) FROM (
        SELECT id, title, scenario, exercise, next_update_at FROM crm.incidents
        WHERE state = 'open' AND duplicate_of IS NULL ORDER BY exercise, began_at DESC, id LIMIT 5) i"""


@dataclass(frozen=True, slots=True)
class OpenIncident:
    """What the banner shows. A page reloads its scripts when any field changes."""

    id: str
    title: str
    scenario: str
    exercise: bool
    next_update_at: str | None


def open_incidents(row: Mapping[str, Any] | None) -> tuple[OpenIncident, ...]:
    """``row``: has the result of `OPEN_INCIDENTS` in its column ``incidents``."""
    return tuple(OpenIncident(**each) for each in (row or {}).get("incidents") or ())


@dataclass(frozen=True, slots=True)
class ServingSite:
    """The state of the serving site.

    ``age_seconds``: the replication delay if a standby serves the page; 0 for the primary.
    ``writable``: the database accepts changes.
    ``deferring``: the database accepts no changes, but new issues and answers are stored and entered later.
    ``read_only``: the reason, if an administrator has switched off changes.
    ``reachable``: a database answers.
    ``lacking``: the missing parts of the protection, as text. Only employees see it.
    ``incidents``: the open incidents. Only employees see them.
    """

    name: str = "this machine"
    epoch: int | None = None
    age_seconds: int = 0
    writable: bool = True
    deferring: bool = False
    timeline: int | None = None
    read_only: str = ""
    reachable: bool = True
    lacking: str = ""
    incidents: tuple[OpenIncident, ...] = ()
    protection: ProtectionState = field(default_factory=ProtectionState)

    @property
    def writes(self) -> str:
        """How the site handles a change: ``taken``, ``deferred`` or ``refused``."""
        return "taken" if self.writable else "deferred" if self.deferring else "refused"

    @property
    def state(self) -> str:
        """The state that sets the colour of the site indicator."""
        if self.read_only and self.age_seconds == 0:
            return "read-only"
        if not self.writable:
            return "away"
        return "stale" if self.age_seconds > 0 else "live"

    @property
    def words(self) -> str:
        """The short text of the site indicator: ``north · epoch 7 · live``."""
        which = [f"epoch {self.epoch}"] if self.epoch is not None else []
        if not which and self.timeline is not None:
            which = [f"timeline {self.timeline}"]
        return " · ".join([self.name, *which, self._age()])

    def _age(self) -> str:
        if not self.reachable:
            return "not reachable"
        if self.state == "read-only":
            return "read-only"
        if self.state == "live":
            return "live"
        return f"as of {duration(self.age_seconds)} ago" if self.age_seconds else "reading only"

    @property
    def line(self) -> str:
        """The text of the employees' banner; empty for a live site."""
        return self._line(f", served by {self.name}")

    @property
    def customer_line(self) -> str:
        """The text of the customers' banner. It does not name the site."""
        return self._line("")

    def _line(self, served_by: str) -> str:
        if self.state == "live":
            return ""
        if not self.reachable:
            return "The system is not reachable. What you write is saved on your device and sent when it is back."
        if self.state == "read-only":
            return f"Read-only: {self.read_only}. You can read; what you write is saved on your device and sent later."
        age = f"You see data from {duration(self.age_seconds)} ago" if self.age_seconds else "You can read data"
        if self.writable:
            return f"{age}{served_by}."
        deferred = (
            "New issues and answers are saved and entered when the system is back. Other changes are not possible."
        )
        return f"{age}{served_by}. {deferred if self.deferring else 'Changes are not possible now.'}"

    def as_event(self, *, customer: bool = True) -> dict[str, Any]:
        """The data of the live stream's ``site`` event. Customers get no name, epoch or timeline."""
        if customer:
            return {"state": self.state, "words": "", "line": self.customer_line, "writes": self.writes}
        data = {"state": self.state, "words": self.words, "line": self.line, "writes": self.writes}
        return {**data, "lacking": self.lacking, "incidents": [asdict(each) for each in self.incidents]}
