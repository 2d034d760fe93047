"""Deliberate faults of a switch: the journal is read too early, a site promoted too early, or WAL added too late."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from tests.system.simulation.leader import Leader
from tests.system.simulation.protocol_faults.patching import patched
from tests.system.simulation.switching import Agent
from threefold.kernel.errors import Fenced
from threefold.protect.sites.switch_steps import StepKind, SwitchStep
from threefold.storage.quorum import leader_change, read_procedure
from threefold.storage.quorum.requests import Pause


def skips_the_site_check() -> Any:
    """A leader learns of switches only by being fenced."""

    def always(self: Leader) -> Any:
        yield from ()
        return True

    return patch.object(Leader, "_may_still_lead", always)


@contextmanager
def checks_the_site_before_the_claim() -> Iterator[None]:
    """Reads the journal before the claim. A switch may be ordered and fenced between the two."""
    ask = Leader._may_still_lead

    def claim_then(self: Leader, scope: Any) -> Any:
        if not (yield from ask(self)):
            raise Fenced("a switch was ordered")
        yield Pause(1.0)  # any process can be delayed at any point
        return (yield from leader_change.fence(scope))

    with patch.object(Leader, "_claim", claim_then), skips_the_site_check():
        yield


@contextmanager
def promotes_before_fencing() -> Iterator[None]:
    """Reads the end of the log without fixing it."""

    def read_end(self: Agent, switch: Any) -> Any:
        scope = yield from self.connect()
        found = yield from read_procedure.read_log(scope)
        self.run.fenced_timelines[-switch.number] = self.run.checker.end_timeline(found)
        return -switch.number, int(found.end)

    def recorded_end(self: Agent, switch: Any) -> Any:
        yield from ()
        return switch.last.facts["epoch"], switch.last.facts["end"]

    with patch.object(Agent, "_fence", read_end), patch.object(Agent, "_promotion_point", recorded_end):
        yield


def promotes_an_abandoned_switch() -> Any:
    """Promotes although another process has recorded ``abandoned`` instead of ``promoting``."""

    def make(propose: Any) -> Any:
        def ignore_abandoned(self: Agent, switch: Any, kind: Any, **facts: Any) -> Any:
            after = yield from propose(self, switch, kind, **facts)
            if kind is not StepKind.PROMOTING or not after.abandoned:
                return after
            return replace(after, steps=(*after.steps[:-1], SwitchStep(kind, self.name, "", 0.0, facts)))

        return ignore_abandoned

    return patched(Agent, "_propose", make)


def adds_wal_after_the_decision() -> Any:
    """Adds the standby's WAL to the log although a fence is decided, or a switch has left the timeline."""

    def surplus(self: Agent, switch: Any, timeline: Any, end: int) -> Any:
        del switch
        yield from ()
        return timeline.bytes(end, self.world.rng.randint(end, max(end, timeline.end)))

    return patch.object(Agent, "_surplus", surplus)
