"""What the checks work with, in a command or in the leader."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from threefold.health.checks.settings_file import SettingsFile
from threefold.health.checks.store_room import KeptOnServers
from threefold.health.facts.fact_cache import ReadFact
from threefold.protect.components import Components
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.survival import Kept
from threefold.settings.sections.sections import Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The open system that is checked.

    ``primary`` returns the address of the active site's primary, and ``timeout_s`` limits a query there. ``file`` and
    ``delivery_failures`` belong to the leader: its settings file, and why each receiver has not got its last alert.
    ``leader_is_elsewhere`` is None unless the process only observes, and need not be able to log in itself.
    """

    parts: Components
    primary: Callable[[], PrimaryAddress]
    read_fact: ReadFact  # a command asks the stores; the leader uses what it has read for its metrics
    timeout_s: float = 10.0
    file: SettingsFile | None = None
    delivery_failures: Callable[[], Mapping[str, str]] = dict
    leader_is_elsewhere: bool | None = None
    own_status: Callable[[], LeaderStatus | None] = lambda: None  # the newest one, if this process is the leader
    feed: LeaderFeed = field(default_factory=LeaderFeed)  # empty unless this process is the leader
    kept_on_servers: KeptOnServers = field(default_factory=KeptOnServers)
    on_keeping: Callable[[tuple[Kept, ...]], None] = lambda _: None  # receives what each store keeps

    @property
    def settings(self) -> Settings:
        """Return the settings with which this process runs."""
        return self.parts.settings

    @property
    def in_leader(self) -> bool:
        """Return whether the checks run on schedule, and not for a command."""
        return self.file is not None

    @property
    def present_settings(self) -> Settings:
        """Return the last valid settings that the file had."""
        return self.file.newest if self.file else self.settings

    def at_most(self, interval_s: float) -> float:
        """Return [alerts] refresh, or this interval of a check if it is shorter."""
        return min(self.settings.alerts.refresh.total_seconds(), interval_s)

    def accepted(self) -> Collection[str]:
        """Return [system] accept as the file has it now: accepting a finding needs no restart."""
        return self.present_settings.system.accept
