"""Decides how often the DRaaS server reads the active site. Pure: the time is an argument.

Stores send no notifications, and providers bill each read. So the interval is short only for a limited time after a
sign of a switch. It affects how soon the new site confirms commits, never safety (candidacy.py).

While no switch is under way, most reads only ask whether a new one was ordered (`last_switch`).
"""

from __future__ import annotations

from math import inf
from typing import Final

from threefold.protect.primary.active_site import ActiveSite

STREAMING_S: Final = 2.0  # the interval while this server has its primary
IDLE_S: Final = 0.5  # the interval while it has none
_IDLE_LEADER_S: Final = 600.0  # the interval of an idle leader, which a switch wakes (protect/reports/wake_up.py)
# The interval after the primary was lost, and for how long it applies: enough for the failure detector's defaults.
_PRIMARY_LOST_S: Final = 0.1
_PRIMARY_LOST_FOR_S: Final = 45.0
_CONNECTING_S: Final = 0.2  # a shorter time without a connection is the normal start of an epoch
# The interval during a switch, and a shorter one just after its step ``promoting``, when ``serving`` is the next step.
_SWITCHING_S: Final = 0.1
_PROMOTING_S: Final = 0.015
_PROMOTING_FOR_S: Final = 2.0
# The longest time between two full reads, which also find a replaced store; and the same while a switch is likely.
_FULL_READ_S: Final = 20.0
_FULL_READ_LIKELY_S: Final = 2.0
# After this time with the same site and a stream, both kinds of reads are rarer by the factor.
_STEADY_AFTER_S: Final = 60.0
_STEADY_FACTOR: Final = 3


class SitePoll:
    """Decides from the recent signs of a switch how long to wait between two reads of the active site."""

    def __init__(self) -> None:
        self._site: ActiveSite | None = None
        self._changed_at = self._read_at = 0.0
        self._lost_at: float | None = None
        self._streams_since = inf

    def switch_likely(self, now: float) -> bool:
        """Decide whether a switch is likely: the primary was lost a short time ago, or a switch is under way."""
        if self._site is not None and self._site.under_way:
            return True
        return self._lost_at is not None and _CONNECTING_S < now - self._lost_at < _PRIMARY_LOST_FOR_S

    def last_switch(self, now: float) -> int | None:
        """Return the number of the newest known switch, if it is enough to ask the stores for a newer one.

        Returns None if a full read of the active site is due.
        """
        limit = _FULL_READ_LIKELY_S if self.switch_likely(now) else _FULL_READ_S * self._factor(now)
        if self._site is None or self._site.under_way or now - self._read_at >= limit:
            return None
        return self._site.newest

    def observe_site(self, site: ActiveSite, now: float) -> None:
        """Record the result of a full read of the active site, and when the result last changed."""
        self._read_at = now
        if site != self._site:
            self._site, self._changed_at = site, now

    def observe_primary(self, now: float, *, lost: bool) -> None:
        """Record whether the connection to the primary is lost, which is an early sign of a switch."""
        self._streams_since = inf if lost else min(self._streams_since, now)
        if not lost:
            self._lost_at = None
        elif self._lost_at is None:
            self._lost_at = now

    def interval(self, now: float, *, has_primary: bool = False, idle_leader: bool = False) -> float:
        """Return the seconds between two reads of the active site: few around a switch, many for an idle leader."""
        if self._site is not None and self._site.under_way:
            promoting = self._site.switch == self._site.newest and now - self._changed_at < _PROMOTING_FOR_S
            return _PROMOTING_S if promoting else _SWITCHING_S
        if self.switch_likely(now):
            return _PRIMARY_LOST_S
        if has_primary and idle_leader:
            return _IDLE_LEADER_S
        return STREAMING_S * self._factor(now) if has_primary else IDLE_S

    def _factor(self, now: float) -> int:
        """Return the factor by which reads are rarer once the site and the stream have been steady for a minute."""
        return _STEADY_FACTOR if now - max(self._streams_since, self._changed_at) >= _STEADY_AFTER_S else 1
