"""The leader's checks in simulated time: their schedule, and what the state, alerts and heartbeat make of them."""

from dataclasses import replace

import pytest

from tests.support.monitoring.simulation import Node, World, world
from threefold.health.alerts import heartbeat
from threefold.health.facts.fact_table import SNAPSHOTS
from threefold.health.monitor import check_runner
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.reports.check_results import Check

__all__ = ["world"]  # a fixture

FULL = Finding("room/S1", Severity.WARNING, "S1 is almost full")


class Leader(Node):
    """A leader with one check, which gives or raises ``answer``."""

    def __init__(self, world: World, every_s: float = 60, **more) -> None:
        super().__init__(world, leads=True)
        self.answer, self.runs = [], 0
        self.run_checks(Check("room", "the stores have room", self._check, ("room", "alerts"), every_s, **more))

    async def _check(self):
        self.runs += 1
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


def in_metrics(node: Node) -> set[str]:
    return {each.labels["id"] for each in node.monitor.samples() if "id" in each.labels} - {"snapshot"}


async def test_every_process_shows_a_finding_until_it_is_gone(world: World) -> None:
    leader, observer = Leader(world), Node(world, leads=False)
    assert (await world.after(100), leader.runs) == ([], 2)
    leader.answer = [replace(FULL, severity=Severity.CRITICAL), Finding("advice", Severity.WARNING, "only for check")]
    assert await world.after(100) == ["room/S1 began"]
    assert [(in_metrics(each), each.state()) for each in (leader, observer)] == [({"room/S1"}, "unprotected")] * 2
    leader.answer = []
    assert await world.after(80) == ["room/S1 ended"]
    assert in_metrics(leader) == in_metrics(observer) == set()


@pytest.mark.parametrize(
    "answer", [Unavailable("away"), KeyError("secret"), [replace(FULL, severity=Severity.UNKNOWN)]]
)
async def test_no_answer_ends_nothing_and_becomes_a_finding(world: World, monkeypatch, answer) -> None:
    monkeypatch.setattr(check_runner, "_OVERDUE_S", 120)
    leader = Leader(world)
    leader.answer = [FULL]
    assert await world.after(60) == ["room/S1 began"]
    leader.answer = answer
    assert await world.after(120) == []
    assert await world.after(80) == ["check-overdue/room began"]
    assert in_metrics(leader) == {"room/S1", "check-overdue/room"}
    assert "secret" not in str(leader.monitor.feed.checks)
    leader.answer = []
    assert sorted(await world.after(80)) == ["check-overdue/room ended", "room/S1 ended"]


async def test_an_outage_makes_no_check_overdue(world: World, monkeypatch) -> None:
    monkeypatch.setattr(check_runner, "_OVERDUE_S", 60)
    leader = Leader(world)
    leader.answer = Unavailable("away")
    leader.cut("S1")
    assert await world.after(200) == ["store/S1 began"]


async def test_accepting_a_finding_ends_it_and_hides_no_other(world: World) -> None:
    leader = Leader(world)
    leader.answer, leader.accept = [FULL], ["*", "room/S"]
    assert await world.after(60) == ["room/S1 began"]
    leader.accept = ["room/S1", "store"]
    assert (await world.after(60), in_metrics(leader)) == (["room/S1 ended"], set())
    leader.answer = [FULL, replace(FULL, id="room/S2")]
    leader.cut("S3")
    assert sorted(await world.after(120)) == ["room/S2 began", "store/S3 began"]


async def test_a_new_leader_keeps_the_findings_until_it_has_checked_them(world: World) -> None:
    first = Leader(world)
    first.answer = [FULL]
    await world.after(60)
    first.task.cancel()
    second = Leader(world)
    second.run_checks(Check("room", "", second._check, ("room",), 60, first_after_s=3600))
    second.answer = Unavailable("away")
    second.monitor.feed.read({"S1": first.monitor.feed.status}, world.clock.monotonic(), certain=True)
    assert (await world.after(60), in_metrics(second)) == ([], {"room/S1"})
    second.answer = []
    assert await world.after(80) == ["room/S1 ended"]


@pytest.mark.parametrize(
    ("then", "messages"), [(replace(FULL, id="room"), ["room began"]), (Finding("room", Severity.UNKNOWN, ""), [])]
)
async def test_a_finding_does_not_end_when_it_merges_or_goes_out_of_sight(world: World, then, messages) -> None:
    leader = Leader(world)
    leader.answer = [FULL]
    await world.after(60)
    leader.answer = [then]
    assert await world.after(100) == messages


@pytest.mark.parametrize(("first", "then"), [("room", "room/S1"), ("room/S1", "room")])
async def test_an_accepted_finding_ends_also_if_it_splits_or_merges(world: World, first, then) -> None:
    leader = Leader(world)
    leader.answer = [replace(FULL, id=first)]
    await world.after(60)
    leader.answer = [replace(FULL, id=then)]
    await world.after(100)
    leader.accept = ["room"]
    assert sorted(await world.after(100)) == ["room ended", "room/S1 ended"]


async def test_a_request_repeats_the_checks_once(world: World) -> None:
    leader = Leader(world, every_s=3600)
    await world.after(10)
    leader.monitor.feed.checks_asked_at = world.clock.monotonic()
    await world.after(10)
    assert leader.runs == 2


@pytest.mark.parametrize(
    ("finding", "calls", "messages"),
    [
        (FULL, {("room/S1",)}, ["room/S1 began"]),
        (replace(FULL, severity=Severity.CRITICAL), set(), ["room/S1 began"]),
        (replace(FULL, id="alerts/webhook"), set(), []),
    ],
)
async def test_the_heartbeat_names_warnings_and_pauses_for_worse(
    world: World, monkeypatch, finding, calls, messages
) -> None:
    called = set()

    async def call(url, findings) -> None:
        called.add(tuple(findings))

    async def unknown(*_) -> None:
        """The simulated system has no snapshot, which would pause the heartbeat."""

    monkeypatch.setattr(heartbeat, "call_heartbeat", call)
    monkeypatch.setitem(vars(SNAPSHOTS), "read", unknown)
    leader = Leader(world)
    leader.answer, leader.monitor.heartbeat = [finding], heartbeat.Heartbeat(str, 10)
    await world.after(5)
    called.clear()
    assert (await world.after(60), called) == (messages, calls)


@pytest.mark.parametrize(("accept", "runs"), [([], 3), (["room"], 1)])
async def test_only_an_unaccepted_fault_shortens_the_interval(world: World, accept: list[str], runs: int) -> None:
    leader = Leader(world, every_s=240)
    leader.answer, leader.accept = [FULL], accept
    await world.after(55)
    assert leader.runs == runs


async def test_a_daily_check_without_an_answer_is_repeated_before_it_is_overdue(world: World) -> None:
    leader = Leader(world, every_s=86400)
    leader.answer = [replace(FULL, severity=Severity.UNKNOWN)]
    await world.after(60)
    leader.answer = []
    assert (await world.after(600), leader.runs) == ([], 2)


async def test_a_check_that_needs_no_answer_is_never_overdue(world: World) -> None:
    leader = Leader(world, every_s=86400, needs_answer=False)
    leader.answer = [replace(FULL, severity=Severity.UNKNOWN)]
    assert await world.after(5000) == []
