"""The values that describe the status of a system."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any

from threefold.health.rules.files_condition import SetCondition
from threefold.health.rules.full_line import current_line, whole_backlog
from threefold.health.rules.protection import Assessment, Commits, LeaderSeen, StoreSeen
from threefold.health.status.drills import DrillStatus
from threefold.health.status.standing_form import StandingSeen
from threefold.health.status.watcher import Watcher
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding
from threefold.postgres.host_choice import HostState
from threefold.protect.applications.known_applications import Application
from threefold.protect.applications.left_out import LeftOut
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.line_report import Backlog
from threefold.protect.reports.lost_commits import Loss, LossState
from threefold.protect.reports.survival import Survival
from threefold.protect.sites.agent_beacon import SILENCE_S, SiteAgentStatus
from threefold.protect.sites.switch_steps import Active, Switches
from threefold.protect.snapshot.damaged_pages import KnownDamage
from threefold.recover.before.recovery_points import RecoveryPoints
from threefold.recover.estimate.current_estimate import NO_FILES, RecoveryOutlook, ReportedFiles

if TYPE_CHECKING:  # loaded only with [source]
    from threefold.features.managed_database.assessment import CopyCondition


@dataclass(frozen=True, slots=True)
class Sites:
    """The state of all sites. ``active`` is None if the journal is unreadable; ``trouble`` is the reason."""

    active: Active | None
    switches: Switches
    agents: Mapping[str, SiteAgentStatus]
    ages: Mapping[str, float]  # seconds since each agent's beacon, by the clocks of two machines
    trouble: str
    former: tuple[str, str] | None = None  # site and data directory of a former primary on this machine
    since_order_s: float | None = None
    sentinels: tuple[str, ...] | None = None  # the hosts of those that can send alerts; None: unknown

    @property
    def deficiency(self) -> Mapping[str, Any] | None:
        """The deficiency that the agent with the newest beacon reports."""
        reporting = [name for name, age in self.ages.items() if age < SILENCE_S and self.agents[name].role != "stopped"]
        return self.agents[min(reporting, key=lambda name: self.ages[name])].deficiency if reporting else None


@dataclass(frozen=True, slots=True)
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
    source: CopyCondition | None = None
    drills: DrillStatus | None = None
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

    @property
    def backlog(self) -> Backlog | None:
        """What has to cross a full line until the log and the files have caught up."""
        return whole_backlog(current_line(self.leader_seen), self.files)

    @property
    def leaves_out_files(self) -> bool:
        """Whether files that no set protects are a reason in the state."""
        return any(not each.accepted for each in self.left_out)

    @property
    def has_open_loss(self) -> bool:
        return any(each.state is LossState.OPEN for each in self.losses or ())

    @property
    def drill_faults(self) -> tuple[Finding, ...]:
        """Return that a drill has failed or is overdue, unless the settings accept it."""
        accepted = {each.id for each in self.accepted}
        return tuple(each for each in self.drills.faults if each.id not in accepted) if self.drills else ()


@dataclass(frozen=True, slots=True)
class SystemStatus:
    """The full status of one system: its protection, its recovery points and its watcher.

    ``points`` is the recovery points, or the reason why they are unknown. ``outlook`` is None if there is none.
    """

    protection: ProtectionStatus
    points: RecoveryPoints | ThreefoldError
    watcher: Watcher
    outlook: RecoveryOutlook | None = None
