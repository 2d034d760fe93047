"""The steps of a switch: their format, their order, and which site they make active. Pure.

    switches/{number:08x}/{k:02x}    in every store, created once, encrypted, with the object key as header

A switch makes another site the active one. Its steps have this order, defined by `_FOLLOWS`:

    ordered -> [stopped] -> fenced -> promoting -> serving -> protected
    abandoned may replace any step before ``promoting``

A step is *decided* when two stores hold the same bytes under its key (step_consensus.py), and then never changes. Two
steps that compete for one key, such as ``promoting`` and ``abandoned``, cannot both be decided, so all processes act on
the same one. A step that is on one store only, or whose state is unknown, is never acted on.

The *active* site is the target of the newest switch that reached ``promoting``; before the first switch, the primary's
site. From ``ordered`` to ``promoting`` only the switch claims an epoch of the log. Its fence fixes the end of the log,
and the new site's copy ends exactly there.

A switch that reached ``promoting`` cannot be abandoned. The next switch may be ordered from then on, even if this one
never becomes ``protected``: the new site may fail as well.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from threefold.kernel.errors import Damaged, Refused
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.sealed_document import DocumentFormat

SWITCHES: Final = "switches"
_FORMAT: Final = DocumentFormat("switch", sort_keys=True)


class StepKind(StrEnum):
    """The kind of a step. Each has happened when it is decided, except ``promoting``, which is about to happen.

    The comments list the facts that a step carries.
    """

    ORDERED = "ordered"  # to, source, reason, evidence, planned, without_files, warm
    STOPPED = "stopped"  # lsn: the checkpoint of the source's clean shutdown
    FENCED = "fenced"  # epoch, end, timeline: no lower epoch can extend the log
    PROMOTING = "promoting"  # dsn, copy_id: of the copy that will serve; files, agents, waits: site_files.py
    SERVING = "serving"  # timeline, at, dsn, differences: how the new primary differs from the old one
    PROTECTED = "protected"  # epoch, snapshot, absent: the files agents that commits should wait for, but do not
    ABANDONED = "abandoned"  # why


_FOLLOWS: Final[Mapping[StepKind | None, frozenset[StepKind]]] = {
    None: frozenset({StepKind.ORDERED}),
    StepKind.ORDERED: frozenset({StepKind.STOPPED, StepKind.FENCED, StepKind.ABANDONED}),
    StepKind.STOPPED: frozenset({StepKind.FENCED, StepKind.ABANDONED}),
    StepKind.FENCED: frozenset({StepKind.PROMOTING, StepKind.ABANDONED}),
    StepKind.PROMOTING: frozenset({StepKind.SERVING}),
    StepKind.SERVING: frozenset({StepKind.PROTECTED}),
    StepKind.PROTECTED: frozenset(),
    StepKind.ABANDONED: frozenset(),
}
_ACTIVE: Final = frozenset({StepKind.PROMOTING, StepKind.SERVING, StepKind.PROTECTED})


@dataclass(frozen=True, slots=True)
class Step:
    """One decided step. ``at``: the author's wall-clock time, for display. ``seconds``: since the order."""

    kind: StepKind
    by: str
    at: str
    seconds: float
    facts: Mapping[str, Any] = field(default_factory=dict)

    def lsn(self, name: str) -> Lsn:
        return Lsn.parse(str(self.facts[name]))


@dataclass(frozen=True, slots=True)
class Switch:
    """One switch: its decided steps, and the number of the key for the next one."""

    number: int
    steps: tuple[Step, ...]
    next_k: int  # after the last decided step and any void keys

    @property
    def order(self) -> Step:
        return self.steps[0]

    @property
    def target(self) -> str:
        return str(self.order.facts["to"])

    @property
    def source(self) -> str:
        return str(self.order.facts["source"])

    @property
    def planned(self) -> bool:
        return bool(self.order.facts.get("planned"))

    @property
    def last(self) -> Step:
        return self.steps[-1]

    def step(self, kind: StepKind) -> Step | None:
        return next((step for step in self.steps if step.kind == kind), None)

    def listed(self, kind: StepKind, name: str) -> list[Any]:
        """A list among the facts of a step; empty if the step or the fact is absent."""
        step = self.step(kind)
        return list(step.facts.get(name, ())) if step else []

    @property
    def abandoned(self) -> bool:
        return self.last.kind is StepKind.ABANDONED

    @property
    def took_over(self) -> bool:
        """Whether it reached ``promoting``, which makes the target the active site."""
        return self.last.kind in _ACTIVE

    @property
    def under_way(self) -> bool:
        """Neither abandoned nor past ``promoting``: until then only the switch claims an epoch."""
        return not self.abandoned and not self.took_over

    @property
    def concluded(self) -> bool:
        """Whether no further step can follow."""
        return not may_follow(self.last.kind)

    @property
    def dsn(self) -> str | None:
        """The DSN of the target's PostgreSQL, without the password; None before a step contains it."""
        dsns = [str(step.facts["dsn"]) for step in self.steps if step.facts.get("dsn")]
        return dsns[-1] if dsns else None

    @property
    def copy_id(self) -> str:
        """Of the data folder that it promotes (copy_id.py). Empty before ``promoting``, and from an earlier build."""
        step = self.step(StepKind.PROMOTING)
        return str(step.facts.get("copy_id", "")) if step else ""


@dataclass(frozen=True, slots=True)
class Active:
    """The active site according to the journal.

    ``under_way``: the newest switch (`switch`) is in progress and has not reached ``promoting``. ``switch_number`` and
    ``step`` belong to the newest switch; they are 0 and "" if there was none.
    """

    site: str
    switch_number: int
    step: str
    under_way: bool
    dsn: str | None = None  # of the active site, from its switch; None: the settings have it
    switch: Switch | None = None  # the newest
    made_active: int = 0  # the number of the switch that made `site` active; 0: it is the primary's site from the start


@dataclass(frozen=True, slots=True)
class Switches:
    """All switches, the oldest first, as read from a quorum of stores."""

    all: tuple[Switch, ...] = ()
    after_switch: int = 0  # a recovery has replaced the primaries of the switches up to this number

    @property
    def newest(self) -> Switch | None:
        return self.all[-1] if self.all else None

    def check_not_superseded(self, switch: Switch) -> None:
        """Raises Refused if a later switch has taken over: no step of ``switch`` follows then."""
        if later := next((each for each in self.all if each.number > switch.number and each.took_over), None):
            raise Refused(
                f"switch {switch.number} is superseded by switch {later.number} to {later.target}",
                hint="see `threefold status`",
            )

    def active(self, primary_site: str) -> Active:
        won = next((each for each in reversed(self.all) if each.took_over), None)
        newest = self.newest
        return Active(
            site=won.target if won else primary_site,
            switch_number=newest.number if newest else 0,
            step=newest.last.kind.value if newest else "",
            under_way=newest.under_way if newest else False,
            dsn=won.dsn if won and won.number > self.after_switch else None,
            switch=newest,
            made_active=won.number if won else 0,
        )


def may_follow(kind: StepKind | None) -> frozenset[StepKind]:
    """The steps that may follow a decided step; None: the steps that begin a switch."""
    return _FOLLOWS[kind]


def check_order(steps: Sequence[Step]) -> None:
    """Raises Damaged for a sequence of steps that the procedure does not allow."""
    before: StepKind | None = None
    for step in steps:
        if step.kind not in may_follow(before):
            after = f"after {before.value}" if before else "as its first step"
            raise Damaged(f"invalid switch: {step.kind.value} {after}")
        before = step.kind


def key_of(number: int, k: int) -> str:
    return f"{SWITCHES}/{number:08x}/{k:02x}"


def encode(step: Step, key: str, keyring: Keyring, nonce: bytes) -> bytes:
    record = {"kind": step.kind.value, "by": step.by, "at": step.at, "seconds": step.seconds, "facts": step.facts}
    return _FORMAT.seal(record, key, keyring, nonce)


def decode(body: bytes, key: str, keyring: Keyring) -> Step:
    """Raises Damaged, also for a valid step that belongs to another key."""
    return _FORMAT.open(body, key, keyring, _step_from)


def _step_from(record: Mapping[str, Any]) -> Step:
    kind = StepKind(record["kind"])
    return Step(kind, str(record["by"]), str(record["at"]), float(record["seconds"]), dict(record["facts"]))


def agent_named(site: str) -> str:
    """The author name of the steps that the agent of ``site`` proposes."""
    return f"agent of {site}"


def is_automatic(switch: Switch) -> bool:
    """Whether the target's agent ordered the switch automatically, and not an operator."""
    return not switch.planned and switch.order.by == agent_named(switch.target)
