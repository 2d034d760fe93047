"""Finds out whether this machine's clock is right by comparing it with those of the stores."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused
from threefold.kernel.output.words import duration
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.address import is_loopback
from threefold.storage.stores.store_time import seconds_ahead
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.prune_wiring import policy_of

SYNCHRONIZE: Final = "synchronize the clock: timedatectl set-ntp true"
MAX_DIFFERENCE_S: Final = 300.0  # a third of what S3 allows
_MAX_PRUNE_DIFFERENCE_S: Final = 900.0


@dataclass(frozen=True, slots=True)
class ClockComparison:
    """What the stores say about this machine's clock.

    ``differing`` has the seconds by which it is ahead of those stores that contradict it. ``confirming`` names the
    stores on other machines that agree with it. ``servers`` names the rented servers that have told their time.
    """

    differing: Mapping[str, float]
    confirming: frozenset[str]
    servers: frozenset[str] = frozenset()

    @property
    def is_wrong(self) -> bool:
        """Return whether more stores contradict the clock than confirm it.

        Rented servers alone outvote no other store: they go on working with a wrong clock, so nobody corrects it.
        """
        if self.differing.keys() <= self.servers and (self.confirming or self.servers - self.differing.keys()):
            return False
        return len(self.differing) > len(self.confirming)

    @property
    def is_confirmed(self) -> bool:
        """Return whether more stores confirm the clock than contradict it."""
        return len(self.confirming) > len(self.differing)

    @property
    def text(self) -> str:
        """Describe the smallest of the differences. There must be one."""
        ahead_s = min(self.differing.values(), key=abs)
        direction = "ahead of" if ahead_s > 0 else "behind"
        return f"this machine's clock is {duration(abs(ahead_s))} {direction} that of {', '.join(self.differing)}"


async def compare_clocks(
    settings: Settings, clock: Clock, max_difference_s: float = MAX_DIFFERENCE_S
) -> ClockComparison:
    """Ask each store for its time, with one request. A store that does not answer says nothing."""
    ahead = await seconds_ahead(store_configs(settings), clock)
    differing = {name: seconds for name, seconds in ahead.items() if abs(seconds) > max_difference_s}
    agreeing = ahead.keys() - differing.keys()
    servers = frozenset(store.name for store in settings.store if store.kind.has_keeper and store.name in ahead)
    elsewhere = {store.name for store in settings.store if not is_loopback(store.host)}
    return ClockComparison(differing, frozenset(agreeing & elsewhere), servers)


async def policy_for_prune(settings: Settings, clock: Clock) -> RetentionPolicy:
    """Return the retention policy, which trusts the clock if the stores confirm it. Raises Refused for a wrong one."""
    comparison = await compare_clocks(settings, clock, _MAX_PRUNE_DIFFERENCE_S)
    if comparison.is_wrong:
        raise Refused(f"nothing was pruned: {comparison.text}", hint=SYNCHRONIZE)
    return replace(policy_of(settings), trusts_clock=comparison.is_confirmed)
