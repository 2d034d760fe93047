"""What an optional feature adds to the health of a system. Through these types, `health` needs to import no feature.

Each feature has one subclass of `HealthFeature`, and features/registered.py lists them. An entry point hands that list
down. No function has a default for it, so a process cannot measure, check or monitor a system without the features.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:  # a sentinel needs neither the checks nor the status
    from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
    from datetime import datetime

    from threefold.health.checks.context import Context
    from threefold.health.facts.fact_cache import KnownFacts, StoredFact
    from threefold.health.facts.store_access import StoreAccess
    from threefold.health.monitor.leader_watch import LeaderWatch
    from threefold.health.status.status_lines import LineScope, SetupItem, StatusLine, StatusTable
    from threefold.health.status.system_status import CopySeen, ProtectionStatus, SystemStatus
    from threefold.kernel.clock import Clock
    from threefold.kernel.output.finding import Finding
    from threefold.kernel.output.metrics import Sample
    from threefold.protect.primary.active_site import PrimaryAddress
    from threefold.protect.primary.cluster_manager import Manager
    from threefold.protect.production.succession import Succession
    from threefold.protect.reports.check_results import Check
    from threefold.protect.reports.lost_commits import LossCount
    from threefold.recover.estimate.estimate import Rates
    from threefold.settings.sections.sections import Settings
    from threefold.storage.quorum.history import EarlierPart

T = TypeVar("T")


class HealthFeature:
    """One feature's checks, facts, faults, metrics and parts of the status. A subclass overrides what it has.

    Every status and every monitor loads the subclass. So its file imports the feature's own code only in the function
    that needs it, and only if the settings use the feature. Its checks are always listed: the alert of a check ends
    when that check no longer finds the fault, also after the feature was removed from the settings.
    """

    facts: tuple[StoredFact[Any], ...] = ()  # each status and the monitor read them
    late_facts: tuple[StoredFact[Any], ...] = ()  # only the whole status reads them, into `SystemStatus.details`
    observed_kinds: tuple[str, ...] = ()  # the kinds of `faults`, which [system] accept can name
    checks_after = ""  # the check of the core that precedes its checks; by default the last one
    json_after = ""  # the field of the core that precedes its fields; by default the last one

    def checks(self, context: Context) -> Sequence[Check]:
        """List its checks, with the kinds of their findings."""
        return ()

    def cluster_findings(self, settings: Settings, manager: Manager) -> Iterable[Finding]:
        """Return what `threefold check` adds about a primary that a cluster manager controls."""
        return ()

    def details(self, settings: Settings, known: KnownFacts, now: datetime) -> Iterable[object]:
        """Derive from its ``facts`` what it later finds with `ProtectionStatus.detail`."""
        return ()

    def faults(self, settings: Settings, status: ProtectionStatus) -> Iterable[Finding]:
        """Return its findings that need no check, from a status that is not judged yet."""
        return ()

    def json_fields(self, whole: SystemStatus) -> Mapping[str, object]:
        """Return its fields of `threefold status --json`."""
        return {}

    def recovery_lines(self, whole: SystemStatus, scope: LineScope) -> Sequence[StatusLine]:
        """Return its lines of the status that follow those about the snapshots."""
        return ()

    def closing_lines(self, whole: SystemStatus, scope: LineScope) -> Sequence[StatusLine | StatusTable]:
        """Return its lines at the end of the status."""
        return ()

    def setup_items(self, status: ProtectionStatus | None, option: str) -> Sequence[SetupItem]:
        """Return its entries of the list of things to do. ``option`` names the settings in a command."""
        return ()

    def watches(self, settings: Settings) -> Sequence[LeaderWatch]:
        """Build what the leader measures continuously for the feature's alerts."""
        return ()

    def samples(self, settings: Settings, known: KnownFacts, now: datetime) -> Iterable[Sample]:
        """Return its metrics, without a request."""
        return ()


class LossCounting(Protocol):
    """Counts lost commits in the WAL. Each method raises ThreefoldError."""

    async def of_part(
        self, access: StoreAccess, part: EarlierPart, later: Sequence[int], conninfo: Callable[[], str]
    ) -> LossCount:
        """Count the commits of a part of the log that the next primary lacks. ``later``: the parts after it."""

    async def on_primary(
        self, primary: PrimaryAddress, by: Succession, access: StoreAccess | None, clock: Clock
    ) -> LossCount:
        """Count the commits that only a replaced primary has. Without ``access``, the count is a lower bound."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthFeatures:
    """All optional features, and the answers that the core needs from exactly one of them.

    ``read_copy`` measures the copy of a managed database on the server with a DSN, within a time-out. It returns None
    without [source]. ``rates`` returns the speeds of a recovery, or None while they are unknown.
    """

    each: tuple[HealthFeature, ...]
    read_copy: Callable[[Settings, str, float], Coroutine[Any, Any, CopySeen | None]]
    rates: Callable[[KnownFacts], Rates | None]
    losses: LossCounting

    @property
    def facts(self) -> list[StoredFact[Any]]:
        """Return the facts that each status and the monitor read for the features."""
        return [fact for feature in self.each for fact in feature.facts]

    @property
    def late_facts(self) -> list[StoredFact[Any]]:
        """Return the facts that only the whole status reads for the features."""
        return [fact for feature in self.each for fact in feature.late_facts]


def with_inserted(core: Mapping[str, T], additions: Iterable[tuple[str, Mapping[str, T]]]) -> dict[str, T]:
    """Insert each addition after the key of ``core`` that it names, or at the end for "".

    Raises KeyError if ``core`` lacks that key, so that no addition is left out unnoticed.
    """
    groups = {key: {key: value} for key, value in core.items()}
    groups[""] = {}
    for after, entries in additions:
        groups[after].update(entries)
    return {key: value for group in groups.values() for key, value in group.items()}
