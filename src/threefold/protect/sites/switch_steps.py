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

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import Damaged, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.json_records import Mandatory, reader_of

SWITCHES: Final = "switches"
_FORMAT: Final = DocumentFormat("switch", sort_keys=True)


class StepKind(StrEnum):
    """The kind of a step. Each has happened when it is decided, except ``promoting``, which is about to happen.

    The comments list the facts that a step carries.
    """

    ORDERED = "ordered"  # to, source, reason, evidence, planned; more in switch_request.py and site_evaluator.py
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
class SwitchStep:
    """One decided step of a switch.

    ``by`` is its author, and ``at`` the author's wall-clock time, for display. ``seconds`` is the time since the order.
    """

    kind: StepKind
    by: str
    at: str
    seconds: Mandatory[float]
    facts: Mandatory[Mapping[str, Any]] = field(default_factory=dict)

    def lsn(self, name: str) -> Lsn:
        """Return the step's fact ``name`` as an LSN."""
        return Lsn.parse(str(self.facts[name]))


@dataclass(frozen=True, slots=True)
class Switch:
    """One switch: its decided steps, and the number of the key for the next one."""

    number: int
    steps: tuple[SwitchStep, ...]
    next_k: int  # the index of the first key after the last decided step and any void keys

    @property
    def order(self) -> SwitchStep:
        """Return the first step, ``ordered``, whose facts say from where, to where and why the switch goes."""
        return self.steps[0]

    @property
    def target(self) -> str:
        """Return the name of the site that the switch makes active."""
        return str(self.order.facts["to"])

    @property
    def source(self) -> str:
        """Return the name of the site that was active when the switch was ordered."""
        return str(self.order.facts["source"])

    @property
    def planned(self) -> bool:
        """Tell whether the switch was ordered as a planned one, away from a site that still works."""
        return bool(self.order.facts.get("planned"))

    @property
    def last(self) -> SwitchStep:
        """Return the newest decided step."""
        return self.steps[-1]

    def step(self, kind: StepKind) -> SwitchStep | None:
        """Return the decided step of this kind, or None if the switch has none."""
        return next((step for step in self.steps if step.kind == kind), None)

    def listed(self, kind: StepKind, name: str) -> list[Any]:
        """Return the list that the step of this ``kind`` has as its fact ``name``, or [] if either is absent."""
        step = self.step(kind)
        return list(step.facts.get(name, ())) if step else []

    @property
    def abandoned(self) -> bool:
        """Return whether the last decided step says that the switch was given up."""
        return self.last.kind is StepKind.ABANDONED

    @property
    def took_over(self) -> bool:
        """Tell whether the switch has reached ``promoting``, which makes its target the active site."""
        return self.last.kind in _ACTIVE

    @property
    def under_way(self) -> bool:
        """Tell whether the outcome is still open: the switch has reached neither ``promoting`` nor ``abandoned``.

        During this time only the switch claims an epoch of the log.
        """
        return not self.abandoned and not self.took_over

    @property
    def concluded(self) -> bool:
        """Tell whether the switch has ended, as ``protected`` or ``abandoned``, so that no step can follow."""
        return not may_follow(self.last.kind)

    @property
    def dsn(self) -> str | None:
        """Return the DSN of the target's PostgreSQL, without the password, or None before a step contains it."""
        dsns = [str(step.facts["dsn"]) for step in self.steps if step.facts.get("dsn")]
        return dsns[-1] if dsns else None

    @property
    def copy_id(self) -> str:
        """Return the id of the data folder that the switch promotes (copy_id.py).

        It is empty before ``promoting``, and in a switch of an earlier build.
        """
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
        """Return the switch that was ordered last, or None if there was none."""
        return self.all[-1] if self.all else None

    def check_not_superseded(self, switch: Switch) -> None:
        """Raise Refused if a switch later than ``switch`` has taken over, because ``switch`` must then stop."""
        if later := next((each for each in self.all if each.number > switch.number and each.took_over), None):
            raise Refused(
                f"switch {switch.number} is superseded by switch {later.number} to {later.target}",
                hint="see `threefold status`",
            )

    def active(self, primary_site: str) -> Active:
        """Work out which site is active, and how far the newest switch has come.

        The active site is the target of the newest switch that reached ``promoting``, and without one ``primary_site``.
        """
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
    """Return the kinds of step that may follow a step of this ``kind``. For None, return those that begin a switch."""
    return _FOLLOWS[kind]


def check_order(steps: Sequence[SwitchStep]) -> None:
    """Check that the steps of a switch are in a sequence that the procedure allows, and raise Damaged if not."""
    before: StepKind | None = None
    for step in steps:
        if step.kind not in may_follow(before):
            after = f"after {before.value}" if before else "as its first step"
            raise Damaged(f"invalid switch: {step.kind.value} {after}")
        before = step.kind


def key_of(number: int, k: int) -> str:
    """Return the object key with index ``k`` of switch ``number``. Each step and each void key uses one index."""
    return f"{SWITCHES}/{number:08x}/{k:02x}"


def encode(step: SwitchStep, key: str, keyring: Keyring, nonce: bytes) -> bytes:
    """Encrypt a step as the body to store under ``key``, to which it is bound."""
    return _FORMAT.seal(step, key, keyring, nonce)


def decode(body: bytes, key: str, keyring: Keyring) -> SwitchStep:
    """Decrypt the step that is stored under ``key``. Raises Damaged, also for a valid step of another key."""
    return _FORMAT.open(body, key, keyring, reader_of(SwitchStep))


def agent_named(site: str) -> str:
    """Return the name that the agent of ``site`` records as the author of the steps that it proposes."""
    return f"agent of {site}"


def is_automatic(switch: Switch) -> bool:
    """Tell whether the target's agent ordered the switch by itself, and not an operator."""
    return not switch.planned and switch.order.by == agent_named(switch.target)
