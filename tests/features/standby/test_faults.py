"""When a standby counts as faulty, and what `status`, the alerts and `failover` say about it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from threefold.features.failover.failover_health import of_standbys
from threefold.features.failover.switching.switch_words import why_waiting
from threefold.features.standby.differences import address_notes
from threefold.features.standby.position import StandbyPosition
from threefold.features.standby.replay_watch import ReplayFails, ReplayWatch
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind, Switch, SwitchStep

NOW = datetime(2026, 1, 1, tzinfo=UTC)
AGENT = SiteAgentStatus(
    "cloud", "run", 1, NOW.isoformat(), "host", "machine", 1, "protected", "standby", copy_ready=True
)


def _position(at: int, wait_event: str | None) -> StandbyPosition:
    return StandbyPosition(None, Lsn(at), 1, True, None, wait_event=wait_event)


@pytest.mark.parametrize(
    ("step", "wait_event", "fault"),
    [(0, "RecoveryWalStream", ""), (0, None, ""), (1, "", ""), (0, "", "one record"), (0, "BufferPin", "BufferPin")],
)
def test_only_a_replay_that_has_work_and_does_not_move_is_a_fault(step: int, wait_event: str, fault: str) -> None:
    watch = ReplayWatch()
    for second in range(30):
        watch.observe(position := _position(8 + step * second, wait_event), second)
    found = watch.fault(position, 30)
    assert fault in found
    assert bool(found) == bool(fault)


def test_repeated_ends_are_a_fault_until_the_replay_gets_further() -> None:
    watch = ReplayWatch()
    watch.observe(_position(100, ""), 0)
    errors = [watch.ended(Damaged("invalid page")) for _ in range(3)]
    assert [isinstance(each, ReplayFails) for each in errors] == [False, False, True]
    assert not isinstance(watch.ended(Unavailable("the disk is full")), ReplayFails), "a rebuild would not help"
    watch.observe(_position(90, ""), 1)
    assert "4 times without progress: the disk is full" in watch.fault(_position(90, ""), 1)
    watch.observe(_position(101, ""), 2)
    assert not watch.fault(_position(101, ""), 2)


@pytest.mark.parametrize(
    ("agent", "active", "warm", "present"),
    [
        (AGENT, "office", "cloud", False),
        (replace(AGENT, copy_ready=False), "office", "", True),
        (replace(AGENT, copy_ready=False, role="switching"), "office", "cloud", False),
        (replace(AGENT, role="stopped"), "office", "cloud", True),
        (replace(AGENT, role="stopped"), "office", "", False),
        (replace(AGENT, role="stopped"), "cloud", "cloud", False),
        (replace(AGENT, at=(NOW - timedelta(minutes=1)).isoformat()), "office", "cloud", True),
    ],
)
def test_a_standby_that_cannot_take_over_is_a_fault(
    agent: SiteAgentStatus, active: str, warm: str, present: bool
) -> None:
    finding, *_ = of_standbys({"cloud": agent}, NOW, active=active, warm=warm)
    assert (finding.id, finding.is_fault) == ("standby/cloud", present)


def test_a_standby_on_a_different_machine_is_a_fault_until_it_is_promoted() -> None:
    agents = {"cloud": replace(AGENT, position={"machine": ["this machine sorts text differently"]})}
    _, finding = of_standbys(agents, NOW, active="office", warm="cloud")
    assert (finding.id, finding.is_fault) == ("standby-machine/cloud", True)
    assert not any(each.is_fault for each in of_standbys(agents, NOW, active="cloud", warm="cloud"))


@pytest.mark.parametrize("kind", [StepKind.STOPPED, StepKind.FENCED, StepKind.PROMOTING, StepKind.SERVING])
def test_every_step_has_a_reason_to_wait(kind: StepKind) -> None:
    order = SwitchStep(StepKind.ORDERED, "", "", 0, {"to": "cloud", "source": "office", "planned": True, "agent": True})
    switch = Switch(1, (order, SwitchStep(kind, "", "", 0, {"end": "0/10"})), 2)
    assert "the agent at cloud is silent" in why_waiting(switch, None)
    assert "the agent at office is silent" in why_waiting(Switch(1, (order,), 1), None)
    assert why_waiting(switch, replace(AGENT, role="switching"))[0].startswith("cloud ")
    stuck = replace(AGENT, copy_why="the disk is full", position={"hint": "free some"})
    assert why_waiting(switch, stuck) == ("cloud: the disk is full", "free some")


def test_other_addresses_and_sockets_are_listed() -> None:
    primary = {"listen_addresses": "*", "port": "5432", "unix_socket_directories": "/run/a,/run/b"}
    assert not list(address_notes(primary, primary))
    (note,) = address_notes(primary, primary | {"unix_socket_directories": "/run/a"})
    assert note.endswith("not in /run/b")
    address, socket = address_notes(primary, primary | {"listen_addresses": "10.0.0.5", "unix_socket_directories": ""})
    assert "the primary had *" in address
    assert "no Unix socket" in socket
