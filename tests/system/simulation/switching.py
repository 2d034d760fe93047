"""Switches to another site: an agent that orders, fences and promotes, and a process that abandons switches.

The tested decisions are production code (protect/sites/step_consensus.py, quorum/leader_change.py). The agent
takes the steps of failover/switching/switch.py. At the same time the old primary, its leader and competing leaders keep
running, with delays. None of them may acknowledge anything beyond the end of the log that the switch has fixed.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tests.system.simulation.active_site import active_switch_number, switch_in_progress
from tests.system.simulation.leader import PROCESS_TIMEOUT_S, Client
from tests.system.simulation.wal import Primary, Timeline
from threefold.kernel.errors import Fenced, NotFound
from threefold.protect.sites.step_consensus import decide, read_switches
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches, SwitchStep, encode, key_of, may_follow
from threefold.storage.quorum import leader_change, read_procedure, start
from threefold.storage.quorum.claim import highest_claim
from threefold.storage.quorum.requests import Pause

if TYPE_CHECKING:
    from tests.system.simulation.run import Run


class _JournalClient(Client):
    """A process that reads and writes the journal of switches."""

    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run, name)
        self._known = Switches()
        self.later(PROCESS_TIMEOUT_S, lambda: self.crash("times out"))

    def _read(self) -> Generator[Any, Any, Switches]:
        self._known = yield from read_switches(self.run.decision_stores, self._known)
        return self._known

    def _reread(self, number: int) -> Generator[Any, Any, Switch]:
        switches = yield from self._read()
        return next(each for each in switches.all if each.number == number)

    def _propose(self, switch: Switch, kind: StepKind, **facts: Any) -> Generator[Any, Any, Switch]:
        """Records a step, like `SwitchJournal.propose`."""
        while True:
            current = yield from self._reread(switch.number)
            if current.step(kind) is not None or kind not in may_follow(current.last.kind):
                return current
            yield from self._write_step(current.number, current.next_k, kind, facts)

    def _write_step(self, number: int, k: int, kind: StepKind, facts: dict[str, Any]) -> Generator[Any, Any, Any]:
        key = key_of(number, k)
        nonce = self.world.rng.randbytes(12)
        body = encode(SwitchStep(kind, self.name, "", 0.0, facts), key, self.run.decision_stores.keyring, nonce)
        return (yield from decide(self.run.decision_stores, key, body))

    def _order(self, switches: Switches) -> Generator[Any, Any, Switch]:
        """Orders the next switch. Returns it, or the order of a faster agent."""
        number = switches.newest.number + 1 if switches.newest else 1
        k = 0
        while True:
            yield from self._write_step(number, k, StepKind.ORDERED, {"to": f"site {number}", "source": ""})
            switches = yield from self._read()
            if switches.newest is not None and switches.newest.number >= number:
                return switches.newest
            k += 1  # this place was voided


class Agent(_JournalClient):
    """Makes another site active, or continues a switch that another agent left unfinished."""

    def __init__(self, run: Run, name: str, *, last: bool = False, orders: bool = True) -> None:
        """``last``: promotes the primary that must run at the end, even if an earlier switch was ordered."""
        super().__init__(run, name)
        self._last = last
        self._orders = orders
        self.execute(
            self._carry_out_switches(), lambda _: self.crash("is done"), lambda error: self.crash(f"gives up: {error}")
        )

    def _carry_out_switches(self) -> Generator[Any, Any, None]:
        if self.run.plan.caches:  # reads the log ahead, while the old leader may still append and trim
            yield from read_procedure.read_log(self.with_cache((yield from self.connect())))
        while True:
            switches = yield from self._read()
            begun = switches.newest if switch_in_progress(switches) else None
            if begun is None and not self._orders:
                return
            switch = begun or (yield from self._order(switches))
            ours = switch.order.by == self.name
            yield from self._carry_out(switch, last=self._last and ours)
            if ours or not self._last:
                return

    def _carry_out(self, switch: Switch, *, last: bool) -> Generator[Any, Any, None]:
        while True:
            self.world.note(f"{self.name} carries out switch {switch.number}: {switch.last.kind.value}")
            match switch.last.kind:
                case StepKind.ORDERED:
                    epoch, end = yield from self._fence(switch)
                    switch = yield from self._propose(switch, StepKind.FENCED, epoch=epoch, end=end)
                case StepKind.FENCED:
                    epoch, end = yield from self._promotion_point(switch)
                    switch = yield from self._propose(switch, StepKind.PROMOTING, epoch=epoch, end=end)
                case StepKind.PROMOTING:
                    facts = switch.last.facts
                    self.run.promote(
                        self, switch.number, self.run.fenced_timelines[facts["epoch"]], facts["end"], last=last
                    )
                    switch = yield from self._propose(switch, StepKind.SERVING)
                case _:
                    return

    def _fence(self, switch: Switch) -> Generator[Any, Any, tuple[int, int]]:
        """Fixes the end of the log with an epoch of its own. Returns the epoch and the end."""
        while True:
            self.writer = f"{self.world.rng.getrandbits(128):032x}"  # a new writer for each epoch
            scope = self.with_cache((yield from self.connect()))
            acked = self.run.checker.acknowledged_so_far()
            try:
                epoch, found = yield from leader_change.fence(scope)
                if found is None:
                    raise NotFound("the log has not begun")
                timeline = self.run.checker.on_fence(epoch, found, self)
                begin = start.opening(found, found.timeline, found.end)
                begin = replace(begin, wal=begin.wal + (yield from self._surplus(switch, timeline, found.end)))
                first = yield from start.start(scope, epoch, begin)  # test_regressions.py shows why this is necessary
            except Fenced:
                continue  # a leader has claimed a higher epoch and will stop, or another agent carries out this switch
            self.world.note(f"{self.name} fences with epoch {epoch}: the log ends at {int(begin.end)} of {timeline}")
            self.run.fenced_timelines[epoch] = timeline
            if self.run.plan.caches:  # the standby is completed from this log, without another walk
                final = start.log_after_start(found, first)
                yield from self.run.checker.verify(scope, final, acked, self.name, last_segments=3)
            return epoch, int(begin.end)

    def _promotion_point(self, switch: Switch) -> Generator[Any, Any, tuple[int, int]]:
        """Returns where to promote: the end of the decided fence, unless a higher epoch was claimed before.

        The owner of such an epoch may still create a slot 0 with more WAL. A process that claims after the decision
        reads it and stops.
        """
        scope = yield from self.connect()
        facts = switch.last.facts
        if (yield from highest_claim(scope, copies=1)) == facts["epoch"]:
            return facts["epoch"], facts["end"]
        return (yield from self._fence(switch))

    def _surplus(self, switch: Switch, timeline: Timeline, end: int) -> Generator[Any, Any, bytes]:
        """Returns WAL beyond the end of the log that the standby has received from the source.

        Returns nothing once a fence is decided, or on a timeline that a switch has already left.
        """
        now = yield from self._reread(switch.number)
        active = self.run.promoted.get(active_switch_number(self._known))
        rng = self.world.rng
        if now.last.kind is not StepKind.ORDERED or rng.random() > 0.5 or (active and active.timeline is not timeline):
            return b""
        return timeline.bytes(end, rng.randint(end, max(end, timeline.end)))


class AbandoningProcess(_JournalClient):
    """Abandons a switch at a random moment."""

    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run, name)
        self.execute(self._abandon(), lambda _: self.crash("is done"), lambda error: self.crash(f"gives up: {error}"))

    def _abandon(self) -> Generator[Any, Any, None]:
        newest = (yield from self._read()).newest
        while newest is not None and newest.last.kind is StepKind.ORDERED and self.world.rng.random() < 0.8:
            yield Pause(0.3)
            newest = (yield from self._read()).newest
        if newest is not None and newest.under_way:
            newest = yield from self._propose(newest, StepKind.ABANDONED)
            self.world.note(f"{self.name}: switch {newest.number} is {newest.last.kind.value}")


def promoted(seed: object, number: int, timeline: Timeline, end: int, kind: type[Primary] = Primary) -> Primary:
    """Returns a PostgreSQL that was recovered to the end of the log and promoted to a new timeline."""
    fork = timeline.last_record_end(end)
    primary = kind(Timeline(f"{seed}/{timeline.number + 1}-switch{number}", timeline.number + 1, timeline, fork), fork)
    primary.switch = number
    return primary
