"""The interface of a telephone system, and the state that it reports. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, Protocol

from threefold.features.calls.switch_record import CallRecord, Centre

Position = Literal["main", "second", "both", "nowhere"]
State = Literal["active", "inactive", "disabled", "missing"]


@dataclass(frozen=True, slots=True)
class Destination:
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

    destinations: tuple[Destination, ...]
    others: tuple[str, ...] = ()

    def of(self, centre: Centre) -> list[Destination]:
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
