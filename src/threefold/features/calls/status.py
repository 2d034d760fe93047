"""Compares the log of call switches with what the telephone system reports. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from threefold.features.calls.connector import Position, Routing, other_centre
from threefold.features.calls.switch_record import CallRecord, Centre

_POSITIONS = {
    "main": "calls go to the main centre",
    "second": "calls go to the second centre",
    "both": "calls go to both centres",
    "nowhere": "calls reach neither centre",
}


@dataclass(frozen=True, slots=True)
class CallStatus:
    """Where telephone calls should go according to the log, and where the telephone system sends them.

    ``wanted`` is the centre of the last successful switch, "main" before the first, and None if the log is unreadable.
    ``routing`` is None for a webhook, which reports no state, and if ``system_error`` says why it is unknown.
    """

    connector: str
    wanted: Centre | None
    last: CallRecord | None
    routing: Routing | None
    system_error: str = ""
    log_error: str = ""
    hint: str = ""  # for the error

    @property
    def position(self) -> Position | None:
        """Where the telephone system sends new calls; None if that is unknown."""
        return self.routing.position if self.routing else None

    @property
    def differs(self) -> bool:
        """Whether the telephone system does not do what the log says, or can stop doing it at any time."""
        if self.routing is None or self.wanted is None:
            return False
        return self.position != self.wanted or (self.wanted == "second" and not self.routing.is_set_to("second"))

    @property
    def unconfirmed(self) -> Centre | None:
        """The centre of a last switch that may have moved the calls, if the telephone system cannot tell."""
        last = self.last
        return (
            last.to if self.routing is None and last and last.outcome == "unknown" and last.to != self.wanted else None
        )

    @property
    def text(self) -> str:
        """One sentence for people."""
        if self.position is None:
            logged = f"the log says that {_POSITIONS[self.wanted]}" if self.wanted else "the log cannot be read"
            if self.unconfirmed:
                logged = (
                    f"it is unknown where calls go: the last switch, to the {self.unconfirmed} centre, is not confirmed"
                )
            return f"{self.system_error}; {logged}" if self.system_error else logged
        if self.wanted is None or not self.differs:
            return _POSITIONS[self.position]
        if self.position == self.wanted:
            return f"{_POSITIONS[self.position]}, but the {other_centre(self.wanted)} centre is not disabled"
        return f"{_POSITIONS[self.position]}, but should go to the {self.wanted} centre"

    def as_record(self) -> dict[str, Any]:
        """Return the status of the calls as a dictionary for JSON."""
        destinations = self.routing.destinations if self.routing else ()
        return {
            "connector": self.connector,
            "position": self.position,
            "wanted": self.wanted,
            "differs": self.differs,
            "text": self.text,
            "destinations": [{"centre": d.centre, "address": d.address, "state": d.state} for d in destinations],
            "other_destinations": list(self.routing.others) if self.routing else [],
            "last": self.last.as_record() if self.last else None,
            "system_error": self.system_error,
            "log_error": self.log_error,
        }
