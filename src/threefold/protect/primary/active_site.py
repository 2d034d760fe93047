"""The active site: the site whose PostgreSQL the DRaaS server protects.

The journal of switches in the stores names it (protect/sites/switch_journal.py). The function that reads
the journal is passed in, because `failover` is a layer above this one. A read before an epoch is claimed only says
where to connect. The read between the take-over and slot 0 is part of the safety argument in candidacy.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

APPLICATION_NAME: Final = "threefold"
# The application_name of the guard's session: while it would end a wait, and while it is not allowed to.
GUARD_SESSION: Final = "threefold guard"
HELD_GUARD_SESSION: Final = "threefold guard (held back)"
# The same while PostgreSQL would give it no connection as a standby. Earlier releases take this for "held back".
UNABLE_GUARD_SESSION: Final = "threefold guard (no WAL sender)"
# The name of the idle WAL senders that the guard holds (protect/guard/guard_session.py). All releases count no name
# with the guard's prefix as a standby, and take the first one in the alphabet for its session.
RESERVE_SESSION: Final = "threefold guard (reserve)"


def slot_name(system: str) -> str:
    """Return the name of the replication slot that the DRaaS server uses for the system of this name."""
    return f"threefold_{system}".replace("-", "_")


@dataclass(frozen=True, slots=True)
class PrimaryAddress:
    """How to connect to a site's primary. The DSN includes the password, so it must never be printed or logged."""

    dsn: str
    slot: str
    application_name: str = APPLICATION_NAME
    agents: tuple[str, ...] = ()  # the standby names of the files agents that its commits are meant to wait for


@dataclass(frozen=True, slots=True)
class ActiveSite:
    """The site whose PostgreSQL accepts writes, according to the journal of switches.

    ``switch`` is the number of the switch that made it active, and 0 for the first site. ``newest`` is the number of
    the newest switch. ``under_way`` means that a newer switch was ordered and is neither finished nor abandoned; no
    server may begin an epoch until then. ``primary`` is None when the site's address is not configured.
    """

    site: str
    primary: PrimaryAddress | None
    under_way: bool = False
    switch: int = 0
    newest: int = 0

    def is_still(self, before: ActiveSite) -> bool:
        """Decide whether ``before`` is still the active site, with no switch ordered or made since.

        Only then may a server that leads for ``before`` begin an epoch.
        """
        return not self.under_way and (self.site, self.switch) == (before.site, before.switch)


# Reads the journal from at least two stores at each call. Raises Unavailable when they do not settle the answer.
ReadActiveSite = Callable[[], Awaitable[ActiveSite]]


class SiteChangedError(Exception):
    """Another site is active, or a switch was ordered: the epoch must not begin, or has ended."""
