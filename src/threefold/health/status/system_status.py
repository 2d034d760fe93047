"""The values that describe the status of a system."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from typing import Any, Protocol, TypeVar

from threefold.health.rules.files_condition import SetCondition
from threefold.health.rules.full_line import current_line, whole_backlog
from threefold.health.rules.judgement import Copy
from threefold.health.rules.protection import Assessment, Commits, LeaderSeen, StoreSeen
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding
from threefold.postgres.host_choice import HostState
from threefold.protect.applications.known_applications import Application
from threefold.protect.applications.left_out import LeftOut
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.standing import Standing
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.line_report import Backlog
from threefold.protect.reports.lost_commits import Loss, LossCount, LossState
from threefold.protect.reports.survival import Survival
from threefold.protect.reports.suspected_attack import SUSPECTED_ATTACK
from threefold.protect.sites.agent_beacon import SILENCE_S, SiteAgentStatus
from threefold.protect.sites.switch_steps import Active, Switches
from threefold.protect.snapshot.damaged_pages import KnownDamage
from threefold.recover.before.recovery_points import RecoveryPoints
from threefold.recover.estimate.current_estimate import NO_FILES, RecoveryOutlook, ReportedFiles
from threefold.recover.estimate.estimate import DEFAULT_RATES, Rates

T = TypeVar("T")


class CopySeen(Copy, Protocol):
    """What the core needs to know of a managed database's copy."""

    @property
    def rpo_s(self) -> float | None:
        """Return how many seconds of changes the loss of the source would lose, or None if that is unknown."""

    @property
    def is_synchronous(self) -> bool:
        """Return whether the source's commits wait for the copy."""


@dataclass(frozen=True, slots=True)
class StandingSeen:
    """The primary's ``standing``, or None if it is unknown.

    A copy and a replaced primary have ``reasons``. ``only_here`` counts the commits that only a replaced one has.
    Production can have an ``open_fork``, which ``fork_hint`` says how to decide; ``knows_fork`` means that the stores
    have answered that question. ``obstacle`` says why the machine of a replaced primary cannot use the stores.
    """

    standing: Standing | None = None
    reasons: tuple[Finding, ...] = ()
    _: KW_ONLY
    only_here: LossCount | None = None
    open_fork: OpenFork | None = None
    fork_hint: str = ""
    knows_fork: bool = False
    obstacle: ThreefoldError | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Sites:
    """The state of all sites. ``active`` is None if the journal is unreadable; ``trouble`` is the reason."""

    active: Active | None = None
    switches: Switches = field(default_factory=Switches)
    agents: Mapping[str, SiteAgentStatus] = field(default_factory=dict)
    ages: Mapping[str, float] = field(default_factory=dict)  # of each agent's beacon, by the clocks of two machines
    trouble: str = ""
    former: tuple[str, str] | None = None  # site and data directory of a former primary on this machine
    since_order_s: float | None = None
    sentinels: tuple[str, ...] | None = None  # the hosts of those that can send alerts; None: unknown

    @property
    def deficiency(self) -> Mapping[str, Any] | None:
        """The deficiency that the agent with the newest beacon reports."""
        reporting = [name for name, age in self.ages.items() if age < SILENCE_S and self.agents[name].role != "stopped"]
        return self.agents[min(reporting, key=lambda name: self.ages[name])].deficiency if reporting else None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProtectionStatus:
    """What is measured within about two seconds. None: unknown, or absent. ``site``: that of [system].

    ``assessment`` covers the database and the ``files``; ``database``: the former alone. ``applications``: the known
    ones that need [[files]], if the settings have none, or only keys. ``left_out``: the other files that no set
    protects, also if that is accepted. ``stored_sets``: the names of the sets in the stores. ``files_notes`` says
    which gaps were not looked for, and names the limits of the applications; a note changes no state. Neither do
    the findings in ``accepted`` and ``notes``.
    """

    system: str
    site: str
    at: datetime
    assessment: Assessment
    sites: Sites
    stores: tuple[StoreSeen, ...] = ()
    leader: LeaderStatus | None = None
    leader_seen: LeaderSeen | None = None
    source: CopySeen | None = None
    rates: Rates = DEFAULT_RATES  # for the estimate of a recovery
    details: tuple[object, ...] = ()  # of the optional features
    damage: KnownDamage | None = None
    files: tuple[SetCondition, ...] = ()
    database: Assessment | None = None
    applications: tuple[Application, ...] = ()
    losses: tuple[Loss, ...] | None = None
    hosts: tuple[HostState, ...] = ()  # if the dsn has several
    manager: Manager | None = None
    commits: Commits | None = None
    left_out: tuple[LeftOut, ...] = ()
    stored_sets: tuple[str, ...] | None = None
    files_notes: tuple[str, ...] = ()
    stored_files: ReportedFiles = NO_FILES
    standing: StandingSeen = field(default_factory=StandingSeen)
    accepted: tuple[Finding, ...] = ()
    notes: tuple[Finding, ...] = ()
    is_starting: bool = False  # a DRaaS server runs on this machine, and does not lead yet
    acceptable: tuple[Finding, ...] = ()  # see `Health`
    survival: Survival | None = None  # against an attacker at the site; None before the first probe

    def detail(self, kind: type[T]) -> T | None:
        """Return what a feature has added of this type, or None if that is unknown."""
        return next((each for each in self.details if isinstance(each, kind)), None)

    @property
    def backlog(self) -> Backlog | None:
        """What has to cross a full line until the log and the files have caught up."""
        return whole_backlog(current_line(self.leader_seen), self.files)

    @property
    def leaves_out_files(self) -> bool:
        """Whether files that no set protects are a reason in the state."""
        return any(not each.accepted for each in self.left_out)

    @property
    def suspects_attack(self) -> bool:
        """Return whether an attack is suspected, and no person has accepted that."""
        return any(each.kind == SUSPECTED_ATTACK for each in self.assessment.reasons)

    @property
    def has_open_loss(self) -> bool:
        return any(each.state is LossState.OPEN for each in self.losses or ())


@dataclass(frozen=True, slots=True)
class SystemStatus:
    """The full status of one system: its protection, and what takes longer to read.

    ``points`` is the recovery points, or the reason why they are unknown. ``outlook`` is None if there is none.
    """

    protection: ProtectionStatus
    points: RecoveryPoints | ThreefoldError
    details: tuple[object, ...]  # the answers to the features' late facts
    outlook: RecoveryOutlook | None = None

    def detail(self, kind: type[T]) -> T:
        """Return the answer to the late fact that has this type."""
        return next(each for each in self.details if isinstance(each, kind))
