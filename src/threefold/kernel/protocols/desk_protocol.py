"""Defines what a site and its emergency desk tell each other over HTTP. Pure.

docs/reference/desk.md describes the requests. The two may run different releases, so each ignores unknown fields.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

PREFIX: Final = "/feed/"
STATE_PATH: Final = f"{PREFIX}state"
HEARTBEAT_PATH: Final = f"{PREFIX}heartbeat"
ROWS_PATH: Final = f"{PREFIX}rows"
MAX_ROWS: Final = 1_000_000  # of each query
ORDER_DAYS: Final = 730  # older orders are not sent
MAX_FEED_BYTES: Final = 64 * 2**20  # compressed
# The field "of" of a feed's line is "customers", "orders", or one of these.
LEFT_OUT: Final = "left_out"  # the mark of an invalid row
ORDERS_INCOMPLETE: Final = "orders_incomplete"  # the query has failed, so an order that is missing is not gone
KNOWS_MARKS: Final = "knows_marks"  # a further field of the state of a desk that reads those two
_INTERVALS_UNTIL_OLD: Final = 3
_MIN_OLD_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class SendingSite:
    """The site that sends a request.

    ``epoch`` is that of its leader. It grows with each take-over, so the desk can refuse a site that was replaced.
    With ``replaces``, a person connects this site, whichever one the desk has served before.
    """

    system: str
    epoch: int
    replaces: bool = False


@dataclass(frozen=True, slots=True)
class SiteHeartbeat:
    """Says that the site's database runs.

    ``history`` changes with each recovery and fail-over. ``failure`` says why a scheduled feed has just failed.
    """

    host: str
    history: str
    feed_every_s: float
    failure: str = ""


@dataclass(frozen=True, slots=True)
class DeskState:
    """What the desk knows of its site. Times are seconds since 1970 by the desk's clock, and 0 means never."""

    system: str = ""
    epoch: int = 0
    history: str = ""
    heard_at: float = 0.0
    is_silent: bool = False
    noticed_at: float = 0.0  # when the desk last found the site silent
    heartbeat_every_s: float = 30.0
    fed_at: float = 0.0
    feed_every_s: float = 3600.0
    failure: str = ""
    left_out: int = 0  # the invalid rows of the last feed

    @property
    def feed_age_s(self) -> float:
        """Return how old the feed was at the last heartbeat. A silent site has its own finding, and adds no age."""
        return max(self.heard_at - self.fed_at, 0.0)

    @property
    def has_old_feed(self) -> bool:
        """Return whether several feeds in a row are missing."""
        limit_s = max(_INTERVALS_UNTIL_OLD * self.feed_every_s, _MIN_OLD_S)
        return bool(self.fed_at) and self.feed_age_s > limit_s


@dataclass(frozen=True, slots=True)
class FeedResult:
    """What a feed has changed at the desk. All numbers but ``orders_changed`` and ``left_out`` count customers.

    ``question`` completes "the feed would", if it removes or blocks so many that a person has to agree first.
    """

    added: int = 0
    changed: int = 0
    blocked: int = 0
    removed: int = 0
    erased: int = 0
    kept_out: int = 0  # the desk has erased them, and the application has not
    orders_changed: int = 0
    question: str = ""
    left_out: int = 0  # invalid rows of both queries
