"""Where calls should go by the log of switches, and where the telephone system says that they go. Pure.

The log has two documents for each switch:

    documents/calls/{time}-{hash of the id}.begun    written before the telephone system is changed
    documents/calls/{time}-{hash of the id}.ended    the same record with its outcome

So a switch whose process was killed is in the log too, with the outcome "unknown".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final, Literal, Protocol

from threefold.kernel.errors import Damaged
from threefold.kernel.parsing.json_records import Mandatory, NotStored, dump_record, load_record

Centre = Literal["main", "second"]
Outcome = Literal["done", "failed", "unknown"]

BEGUN: Final = ".begun"
ENDED: Final = ".ended"
_TIME: Final = "%Y%m%dT%H%M%S.%fZ"


Position = Literal["main", "second", "both", "nowhere"]
State = Literal["active", "inactive", "disabled", "missing"]


_POSITIONS = {
    "main": "calls go to the main centre",
    "second": "calls go to the second centre",
    "both": "calls go to both centres",
    "nowhere": "calls reach neither centre",
}


@dataclass(frozen=True, slots=True)
class CallRecord:
    """One switch. ``id``: that of its request. ``text``: what happened. ``hint``: what to do if it is not done.

    ``logged``: two stores have the record. If not, ``not_logged`` says why, and where it is kept until they have it.
    ``probing``: `Routing.probing` before the switch, so that a later switch can restore the flags.
    """

    id: str
    at: datetime
    to: Centre
    by: str
    reason: str
    outcome: Mandatory[Outcome] = "unknown"
    text: Mandatory[str] = "the switch has begun, and its end is not logged"
    hint: Mandatory[str] = ""
    seconds: Mandatory[float] = 0.0
    probing: Mapping[str, bool] = field(default_factory=dict, compare=False)
    logged: NotStored[bool] = field(default=True, compare=False)
    not_logged: NotStored[str] = field(default="", compare=False)

    @property
    def ok(self) -> bool:
        return self.outcome == "done"

    def as_record(self) -> dict[str, Any]:
        """Return the record of the switch as a dictionary for JSON."""
        return {**asdict(self), "at": self.at.isoformat(), "ok": self.ok}


def encode(record: CallRecord) -> bytes:
    return dump_record(record)


def decode(body: bytes, name: str) -> CallRecord:
    """Fields of later versions are ignored. Raises Damaged."""
    try:
        return load_record(CallRecord, body)
    except ValueError as error:
        raise Damaged(f"the record {name} of the calls' log is invalid") from error


def id_hash(request_id: str) -> str:
    return sha256(request_id.encode(errors="replace")).hexdigest()[:32]


def new_stem(request_id: str, now: datetime, names: Sequence[str]) -> str:
    """The name of a new switch without its suffix. It sorts after ``names``, also if this host's clock is behind."""
    at = now.astimezone(UTC)
    if names:
        try:
            newest = datetime.strptime(max(names).partition("-")[0], _TIME).replace(tzinfo=UTC)
            at = max(at, newest + timedelta(microseconds=1))
        except ValueError:
            pass
    return f"{at:{_TIME}}-{id_hash(request_id)}"


def stem_of(name: str) -> str:
    return name.rpartition(".")[0]


def one_for_each_switch(names: Iterable[str]) -> list[str]:
    """Choose one record name for each switch: its first outcome, else its beginning. The oldest is first."""
    chosen: dict[str, str] = {}
    for name in sorted(names, key=lambda name: (not name.endswith(ENDED), name)):
        if name.endswith((BEGUN, ENDED)):
            chosen.setdefault(stem_of(name).partition("-")[2], name)
    return sorted(chosen.values())


def name_of_request(request_id: str, names: Iterable[str]) -> str | None:
    suffix = f"-{id_hash(request_id)}"
    return next((name for name in names if stem_of(name).endswith(suffix)), None)


def wanted_centre(records: Sequence[CallRecord]) -> Centre | None:
    """Where the last successful switch sent the calls; None if there is none."""
    return next((record.to for record in reversed(records) if record.ok), None)


def holds_at_second(records: Sequence[CallRecord]) -> bool:
    """Whether calls were moved to the second centre, and nobody has tried to move them back since."""
    last = next((record for record in reversed(records) if record.ok or record.to == "main"), None)
    return last is not None and last.to == "second"


@dataclass(frozen=True, slots=True)
class CallDestination:
    """One address of a centre. "inactive" can end by itself, when the address answers a probe; "disabled" cannot.

    ``probed``: it has Kamailio's probing flag.
    """

    centre: Centre
    address: str
    state: State
    probed: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Routing:
    """The destinations of the telephone system, which decide where new calls go.

    ``others`` holds the active addresses of the group that the settings do not name.
    """

    destinations: tuple[CallDestination, ...]
    others: tuple[str, ...] = ()

    def of(self, centre: Centre) -> list[CallDestination]:
        return [each for each in self.destinations if each.centre == centre]

    def receives(self, centre: Centre) -> bool:
        return any(each.state == "active" for each in self.of(centre))

    @property
    def position(self) -> Position:
        """Where a new call goes."""
        if self.receives("main"):
            return "both" if self.receives("second") else "main"
        return "second" if self.receives("second") else "nowhere"

    @property
    def probing(self) -> dict[str, bool]:
        """The probing flag by address, where it is known: a switch clears that of an address that it disables."""
        known = (each for each in self.destinations if each.probed or each.state in {"active", "inactive"})
        return {each.address.lower(): each.probed for each in known}

    def is_set_to(self, centre: Centre) -> bool:
        """Whether the states are those of a switch to this centre, apart from what probing has changed since."""
        return all(each.state != "disabled" for each in self.of(centre)) and all(
            each.state in {"disabled", "missing"} for each in self.of(other_centre(centre))
        )


class Connector(Protocol):
    """Each method raises NoAnswer if the outcome is unknown, and another ThreefoldError if it has failed."""

    @property
    def name(self) -> str:
        """Return the kind of telephone connection for messages: ``Kamailio`` or ``webhook``."""
        ...

    async def routing(self) -> Routing | None:
        """The current state. None: this kind of telephone system does not report it."""
        ...

    async def preview(self, to: Centre) -> list[str]:
        """The steps that `switch` would take, as sentences. Changes nothing."""
        ...

    async def switch(self, request: CallRecord) -> str:
        """Send new calls to ``request.to``. Returns what was done. Repeating it does no harm."""
        ...


def other_centre(centre: Centre) -> Centre:
    return "second" if centre == "main" else "main"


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
