"""What a drill found out: the facts of its report. Pure.

Times are ISO 8601 texts in UTC, durations are seconds, positions in the log are LSNs as text. None means *unknown* or
*not reached*, never zero. `dataclasses.asdict` gives JSON. No field contains a secret or a row of the database.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from threefold.kernel.output.words import plural, size
from threefold.recover.estimate.estimate import Rates, Sizes, Times

Outcome = Literal["passed", "failed", "stopped"]  # stopped: it gave way to a real disaster
StepOutcome = Literal["passed", "failed", "stopped", "skipped"]  # skipped: its subject was not checked


@dataclass(frozen=True, slots=True)
class Participant:
    role: str
    name: str


@dataclass(frozen=True, slots=True)
class DrillScope:
    """What a drill covered, and under which plans.

    ``plan`` is the name of the drill's plan. ``plan_version`` and ``approved_by`` belong to the recovery plan, and are
    empty without one.
    """

    system: str
    plan: str = "default"
    machine: str = ""
    stores: tuple[str, ...] = ()
    databases: tuple[str, ...] = ()
    postgresql: int | None = None
    threefold: str = ""  # its version
    plan_version: str = ""
    approved_by: str = ""
    approved_at: str = ""
    file_sets: tuple[str, ...] = ()
    next_due: str = ""  # if this drill passed; a failed or stopped drill does not move the date
    from_stores: str = ""  # how a drill from the recovery sheet got its settings and its key; "": from this machine


@dataclass(frozen=True, slots=True)
class Criteria:
    """What a drill must achieve to pass. It is fixed at ``set_at``, before the first step.

    ``source``: where the objectives come from.
    ``rto_seconds``, ``rpo_seconds``: None if no objective is set. ``checks``: the other criteria, as sentences.
    ``command``, ``url``: the plan's checks of the application; "": none.
    """

    scenario: str
    set_at: str
    rto_seconds: float | None = None
    rpo_seconds: float | None = None
    source: str = ""
    checks: tuple[str, ...] = ()
    command: str = ""
    url: str = ""


@dataclass(frozen=True, slots=True)
class Estimate:
    """What the drill said that it would need. ``basis``: sentences on what the figures rest on."""

    seconds: float | None
    disk_bytes: int
    free_bytes: int
    download_bytes: int
    money: float
    currency: str
    basis: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DrillStep:
    """One timed step of a drill, with its output as evidence.

    ``sha256``: the hash of ``output`` in UTF-8.
    ``not_passed``: the names of its checks that failed or could not be made.
    """

    name: str  # stable: a key of `step_log.TITLES`
    title: str
    began_at: str
    seconds: float
    outcome: StepOutcome
    output: str
    sha256: str
    not_passed: tuple[str, ...] = ()

    @property
    def verdict(self) -> str:
        """The outcome, for people."""
        if self.outcome == "passed" and self.not_passed:
            return "passed in part"
        return "not checked" if self.outcome == "skipped" else self.outcome


@dataclass(frozen=True, slots=True)
class Phase:
    """A part of the recovery time."""

    name: str  # stable: plan, restore, wal, replay, files, application
    title: str
    seconds: float


@dataclass(frozen=True, slots=True)
class Timing:
    """The time to recover the database and the files, as estimated before the drill and as measured.

    ``estimated`` follows from ``sizes`` and the ``rates`` of earlier drills. ``next_rates``: for later estimates, if
    this drill passes.
    """

    sizes: Sizes
    rates: Rates
    estimated: Times
    measured_sizes: Sizes | None = None
    measured: Times | None = None
    next_rates: Rates | None = None


@dataclass(frozen=True, slots=True)
class Write:
    """A committed transaction in the log. ``at``: by the primary's clock."""

    position: str
    at: str
    transaction: int | None = None


@dataclass(frozen=True, slots=True)
class ReachedPoint:
    """What a disaster at the drill's start would have lost: the log's confirmed end against what the copy replayed.

    ``lost``, ``replayed``: at most the newest 100 of ``lost_count`` and ``replayed_count``. ``lost_seconds``: the
    measured RPO. ``notes``: what the figures do not prove.
    """

    snapshot: str
    snapshot_at: str
    confirmed_end: str
    replayed_to: str
    last_commit_at: str = ""  # "": none after the snapshot
    replayed_bytes: int = 0
    replayed_count: int | None = None
    replayed: tuple[Write, ...] = ()
    lost_count: int | None = None
    lost: tuple[Write, ...] = ()
    lost_seconds: float | None = None
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DrillCheck:
    """One result. ``passed``: None if it could not be checked; ``detail`` then says why."""

    name: str
    passed: bool | None
    detail: str = ""
    seconds: float | None = None


@dataclass(frozen=True, slots=True)
class TableResult:
    """The row count and checksum of one recovered table. The checksum does not depend on the rows' order."""

    database: str
    table: str
    rows: int
    checksum: str


@dataclass(frozen=True, slots=True)
class ForeignKeyResult:
    """The result of checking one foreign key in the recovered copy.

    ``orphans`` counts the rows without their parent. ``validated`` is False for NOT VALID, which may have orphans.
    """

    database: str
    table: str
    name: str
    references: str
    orphans: int
    validated: bool = True


@dataclass(frozen=True, slots=True)
class IntegrityResult:
    """Whether the recovered databases are intact.

    ``checks`` sum up the row counts, page checksums, amcheck, table checksums and foreign keys.
    """

    checks: tuple[DrillCheck, ...] = ()
    tables: tuple[TableResult, ...] = ()
    foreign_keys: tuple[ForeignKeyResult, ...] = ()


@dataclass(frozen=True, slots=True)
class FileSetResult:
    """A recovered set. ``references``: the rows that name a file; None if the set was not checked against rows.

    ``sizes``, ``checksums``: the rows whose file had the stated one. ``faults``: the number of rows for each kind.
    """

    name: str
    path: str
    files: int
    size_bytes: int
    references: int | None = None
    sizes: int = 0
    checksums: int = 0
    faults: dict[str, int] = field(default_factory=dict)

    @property
    def summary(self) -> str:
        recovered, wrong = (
            f"{plural(self.files, 'file')} recovered ({size(self.size_bytes)})",
            sum(self.faults.values()),
        )
        if self.references is None:
            return f"{recovered}, not checked against rows"
        return f"{recovered}; {plural(self.references, 'reference')} checked, {wrong or 'none'} failed"


@dataclass(frozen=True, slots=True)
class FileResults:
    """Whether the application's files came back. It names no file, because names can identify customers."""

    checks: tuple[DrillCheck, ...] = ()
    sets: tuple[FileSetResult, ...] = ()


@dataclass(frozen=True, slots=True)
class Isolation:
    """How the copy was kept away from production.

    ``measures``: those in force. ``proofs``: attempts from inside the copy, which pass if they fail.
    ``disabled``: what the database has that connects to other servers. ``not_covered``: the limits of the measures.
    """

    measures: tuple[str, ...] = ()
    proofs: tuple[DrillCheck, ...] = ()
    disabled: tuple[str, ...] = ()
    not_covered: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StoreUse:
    store: str
    requests: int
    bytes_read: int
    bytes_written: int
    money: float


@dataclass(frozen=True, slots=True)
class DrillCost:
    """What a drill cost, from its measured requests and bytes. ``basis`` names the prices."""

    stores: tuple[StoreUse, ...]
    money: float
    currency: str
    disk_bytes: int | None = None  # of the copy
    basis: str = ""


@dataclass(frozen=True, slots=True)
class Deviation:
    """A shortcoming that does not fail the drill, with who corrects it and by when."""

    text: str
    owner: str
    due: str


@dataclass(frozen=True, slots=True)
class Objective:
    """A recovery objective, such as the RTO, against the drill's result.

    ``target`` and ``result`` are texts for people. ``met`` is None if that is unknown, or if no target is set.
    """

    name: str
    target: str
    result: str
    met: bool | None


@dataclass(frozen=True, slots=True)
class DrillFailure:
    """Why a drill failed or stopped. ``step``: a `DrillStep.name`."""

    step: str
    reason: str
    hint: str = ""


@dataclass(frozen=True, slots=True)
class DrillResult:
    """One drill. ``id``: such as 20261226T031000Z-3fa2; ids sort by the time of the start.

    ``recovery_seconds``: the measured RTO, the sum of ``phases``; None if the copy did not get that far.
    ``contact_centre``: empty for a system without the CRM. ``recovery_notes``: what `threefold recover` would tell its
    operator. ``not_checked``: the limits of the drill, as sentences.
    """

    id: str
    outcome: Outcome
    began_at: str
    ended_at: str
    scope: DrillScope
    criteria: Criteria
    participants: tuple[Participant, ...] = ()
    failure: DrillFailure | None = None
    estimate: Estimate | None = None
    steps: tuple[DrillStep, ...] = ()
    phases: tuple[Phase, ...] = ()
    recovery_seconds: float | None = None
    recovery_point: ReachedPoint | None = None
    integrity: IntegrityResult = field(default_factory=IntegrityResult)
    files: FileResults = field(default_factory=FileResults)
    application: tuple[DrillCheck, ...] = ()
    contact_centre: tuple[DrillCheck, ...] = ()
    isolation: Isolation = field(default_factory=Isolation)
    clean_up: tuple[DrillCheck, ...] = ()
    cost: DrillCost | None = None
    deviations: tuple[Deviation, ...] = ()
    objectives: tuple[Objective, ...] = ()
    new_machine: tuple[DrillCheck, ...] = ()
    recovery_notes: tuple[str, ...] = ()
    not_checked: tuple[str, ...] = ()
    timing: Timing | None = None
