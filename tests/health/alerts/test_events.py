"""A grouped receiver gets one message for an event and one for its end, from all processes, in simulated time."""

from __future__ import annotations

import asyncio
import os
import re
from dataclasses import asdict, replace
from datetime import datetime

import pytest

from tests.support.monitoring.simulation import NAMES, WAITING, Node, world
from threefold.health.alerts.event_rules import EventRules
from threefold.health.alerts.fault_log import EVENT, FaultEntry, Telling, entry_from
from threefold.health.alerts.local_log import LocalLog
from threefold.health.alerts.messages import fault_message
from threefold.health.alerts.notifier import Grouping, Notifier
from threefold.health.monitor import faults, guard_faults
from threefold.health.monitor.fault_times import OUTAGE, FaultTimer
from threefold.health.rules.judgement import Setup
from threefold.kernel.clock import SystemClock
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.kernel.output.hints import Shell
from threefold.kernel.process.planned import SetUpMark
from threefold.kernel.report import discard_event
from threefold.postgres.host_choice import Host, HostRole, HostState
from threefold.protect.guard.folder import GuardFolder
from threefold.protect.primary.active_site import APPLICATION_NAME, GUARD_SESSION
from threefold.protect.primary.commit_wait import GOES_ON, PrimaryState, problems
from threefold.protect.reports.check_results import Check

__all__ = ["world"]
JARGON = r"DRaaS|epoch|leader|voting|timeline|durability|RPO|guard(?! --now)|slot|scrub|sentinel|fence|bridge"
GOING_ON = replace(WAITING, problems=(GOES_ON,))
NOT_SET_UP = replace(WAITING, problems=problems(PrimaryState(False, "", "on"), sync=True))
NO_DATABASE = replace(WAITING, error="connection refused")
CHECKED = ("data-lost", "own-disk", "scrub", "snapshot", "slots", "source", "store-key", "store-room")
FULL_DISK = Finding(
    "own-disk", Severity.WARNING, "the disk of /dr has only 0 B free", "free room", traits=(Trait.DISK_FULL,)
)
SYMPTOM = guard_faults.going_on("the protection service did not confirm saves", "")


class Office:
    """A leader and other senders on one machine, with a grouped and a single receiver."""

    def __init__(self, simulated, folder) -> None:
        self.world, self._folder = simulated, folder
        self.got = {"phone": [], "webhook": []}
        self.found = []
        self.setup = Setup(limit_s=30)

    def connect(self, notifier: Notifier, machine: str = "here") -> Notifier:
        rules = EventRules()
        rules.setup = self.setup
        local = LocalLog(GuardFolder(self._folder / machine, "crm"), self.world.clock)
        notifier.channels, notifier.grouping = self.got, Grouping(frozenset({"phone"}), rules, local, Shell())
        return notifier

    def node(self, *, leads: bool = True, machine: str = "here") -> Node:
        async def found():
            return self.found

        node = Node(self.world, leads=leads)
        node.run_checks(Check("any", "", found, CHECKED, every_s=5))
        node.monitor.setup = self.setup
        self.connect(node.monitor.notifier, machine)
        return node

    def sender(self, name: str = "guard"):
        notifier = self.connect(Notifier("crm", f"threefold {name} on here", self.world.clock, discard_event))
        return lambda finding: self.world.tasks.append(asyncio.create_task(notifier.announce(finding)))

    async def deliver(self, channel, message, now) -> str:
        await self.world.clock.sleep(1)
        if not self.world.receiver_error:
            channel.append(message)
        return self.world.receiver_error

    async def after(self, seconds: float) -> list[str]:
        before = len(self.got["phone"])
        await self.world.clock.advance(seconds)
        new = self.got["phone"][before:]
        worded = [each for each in new if each.facts["fault"] != "writable-servers"]  # that one needs Patroni's terms
        assert not [each.text for each in worded if re.search(JARGON, each.text)]
        return [f"{each.facts['fault']} {each.facts.get('stage', each.event)}" for each in new]

    @property
    def text(self) -> str:
        return self.got["phone"][-1].text

    def stated(self, field: str) -> float:
        """Return a time of the last message, in seconds of the simulation."""
        clock, time = self.world.clock, datetime.fromisoformat(self.got["phone"][-1].facts[field])
        assert f"{time:%H:%M:%S}" in self.text
        return clock.monotonic() - (clock.now() - time).total_seconds()


@pytest.fixture
def office(world, tmp_path, monkeypatch) -> Office:
    made = Office(world, tmp_path)
    monkeypatch.setattr("threefold.health.alerts.notifier.deliver", made.deliver)
    return made


@pytest.mark.parametrize(("stores", "guard_after_s"), [(NAMES, 10), (NAMES, 38), (NAMES[:2], 90)])
async def test_an_outage_of_the_stores_is_two_messages_whoever_is_first(office, stores, guard_after_s) -> None:
    nodes, guard = [office.node(), office.node(leads=False)], office.sender()
    assert await office.after(20) == []
    for node in nodes:
        node.cut(*stores)
    sent = await office.after(guard_after_s)
    office.world.commits = GOING_ON
    guard(SYMPTOM)
    assert sent + await office.after(200) == ["protection began"]
    assert re.search("stores S1.* S2.* unavailable\n.*work goes on unprotected.*\nWhat to do: ", office.text)
    for node in nodes:
        node.cut()
    assert await office.after(60) == [], "the stores have not caught up"
    office.world.commits = WAITING
    guard(guard_faults.period_ended(caught_up=True))
    assert await office.after(200) == ["protection over"]

    single, end = office.got["webhook"], office.got["phone"][-1]
    expected = {"guard", "protection", *(f"store/{name}" for name in stores)}
    assert sorted(each.facts["fault"] for each in single) == sorted([*expected] * 2)
    assert {each["fault"] for each in end.facts["faults"]} == expected
    assert all(isinstance(end.facts[name], type(value)) for name, value in single[0].facts.items())


@pytest.mark.parametrize("is_late", [False, True])
async def test_an_all_clear_that_a_lost_server_did_not_deliver_says_nothing_about_the_present(office, is_late) -> None:
    old = office.node()
    office.world.commits = GOING_ON
    assert await office.after(100) == ["protection began"]
    office.world.commits = WAITING
    if is_late:
        office.world.receiver_error = "no answer"
        assert await office.after(100) == []
        old.task.cancel()
        office.node(machine="new")
        assert await office.after(300) == []
        office.world.receiver_error = ""
    assert await office.after(100) == ["protection over"]
    for message in (office.got["phone"][-1], office.got["webhook"][-1]):
        assert ("RESOLVED: delayed message, as of 2026-01-01 00:0" in message.subject) == is_late
    assert ("As of that time: Users can save" in office.text) == is_late


async def test_a_running_process_marks_its_own_late_all_clear(office) -> None:
    office.node()
    office.world.commits = GOING_ON
    assert await office.after(100) == ["protection began"]
    office.world.commits, office.world.receiver_error = WAITING, "no answer"
    assert await office.after(400) == []
    office.world.receiver_error = ""
    assert await office.after(100) == ["protection over"]
    assert "RESOLVED: delayed message, as of" in office.got["webhook"][-1].subject


def test_a_late_all_clear_still_names_the_commits_that_may_be_lost() -> None:
    caveat = "Another primary may lack the saves of the unprotected period."
    entry = FaultEntry(
        id="1",
        fault=f"{EVENT}{OUTAGE}",
        began=False,
        at=9,
        since=1,
        text="it is over",
        hint="",
        sender="protect on here",
        pending=(),
    )
    entry = replace(entry, telling=Telling("over", "protection", caveat))
    assert caveat in fault_message("crm", entry, is_late=True).text


async def test_the_guards_message_states_when_the_second_store_failed(office) -> None:
    leader = office.node()
    leader.cut("S2")
    await office.after(99)
    leader.cut("S2", "S3")
    await office.after(25)
    office.sender()(SYMPTOM)
    assert await office.after(3) == ["protection began"]
    assert 99 <= office.stated("since") <= 105


async def test_a_guard_alone_counts_the_time_in_which_commits_waited(office) -> None:
    office.world.tasks.append(asyncio.create_task(office.world.clock.sleep(1000)))
    await office.after(100)
    office.sender()(replace(SYMPTOM, since_s=33))
    await office.after(3)
    assert office.stated("since") == 67


@pytest.mark.parametrize(("commits", "away"), [(NO_DATABASE, ()), (WAITING, ("S1",)), (WAITING, NAMES)])
async def test_the_end_states_when_it_was_observed(office, commits, away) -> None:
    leader = office.node()
    await office.after(19)
    office.world.commits = commits
    leader.cut(*away)
    await office.after(80)
    office.world.commits = WAITING
    leader.cut()
    assert len(await office.after(100)) == 1
    assert 19 <= office.stated("since") <= 25
    assert 99 <= office.stated("at") <= 105


@pytest.mark.parametrize(("last_write_s", "start"), [(14, 986), (600, 1000)])
def test_an_outage_begins_with_the_last_write_unless_the_system_was_idle(last_write_s, start) -> None:
    timer, stores = FaultTimer(), Finding("stores", Severity.CRITICAL, "", since_s=last_write_s)
    timer.observe([stores], [stores], 1000)
    timer.observe([SYMPTOM], [], 1005)
    assert timer.times(0).starts == {OUTAGE: start}


async def test_a_second_store_is_worse_and_one_message_ends_both(office) -> None:
    leader = office.node()
    office.node(leads=False, machine="elsewhere")
    leader.cut("S1")
    assert await office.after(60) == ["store/S1 began"]
    leader.cut("S1", "S2")
    assert await office.after(100) == ["protection began"]
    leader.cut()
    assert await office.after(200) == ["protection over"]


async def test_stores_that_return_erased_make_the_outage_worse(office) -> None:
    leader = office.node()
    leader.cut(*NAMES)
    assert await office.after(60) == ["protection began"]
    leader.cut("S1", "S2")
    for store in office.world.stores.values():
        store.objects.clear()
    assert await office.after(100) == [], "one erased store and two silent ones decide nothing"
    office.world.commits = GOING_ON
    leader.cut()
    assert await office.after(100) == ["protection worse"]
    text = office.got["phone"][-1].text
    assert "the stores S1, S2 and S3 were erased: the database's server now has the only copy" in text
    assert "it can be an attack" in text
    assert "returns by itself" not in text


async def test_a_store_that_stays_away_is_told_after_the_outage(office) -> None:
    leader = office.node()
    leader.cut(*NAMES)
    assert await office.after(60) == ["protection began"]
    leader.cut("S3")
    assert await office.after(200) == ["protection over", "store/S3 began"]
    assert "Still open: store S3" in office.got["phone"][-2].text
    leader.cut()
    assert await office.after(60) == ["store/S3 over"]


async def test_an_outage_that_outlasts_its_cause_is_not_over(office) -> None:
    leader = office.node()
    leader.cut(*NAMES)
    await office.after(60)
    leader.cut()
    office.world.commits = GOING_ON
    assert await office.after(300) == ["protection continues"]


async def test_a_loss_and_a_second_cause_are_told_during_an_outage(office) -> None:
    office.node().cut(*NAMES)
    await office.after(60)
    office.found = [Finding("data-lost/log", Severity.CRITICAL, "the stores have lost data")]
    assert await office.after(60) == ["data-lost/log began"]
    office.world.commits = NO_DATABASE
    assert await office.after(200) == ["protection worse"]
    assert "PostgreSQL" in office.text
    office.sender()(guard_faults.guard_ended(""))
    assert await office.after(60) == ["protection worse"]
    assert "Nobody can save" in office.text


async def test_a_replaced_primary_is_offered_no_way_to_go_on(office) -> None:
    office.node().cut(*NAMES)
    await office.after(60)
    office.sender()(guard_faults.unlimited("this primary was replaced", "keep the application off this database"))
    assert await office.after(60) == ["protection worse"]
    assert "keep the application off" in office.text
    assert "guard --now" not in office.text


async def test_two_writable_servers_are_one_message_that_hides_no_outage(office) -> None:
    leader = office.node()
    hosts = tuple(HostState(Host(name, ""), HostRole.WRITABLE) for name in ("one", "two"))
    leader.monitor._servers.hosts, leader.monitor._servers.run = hosts, lambda *_: asyncio.Event().wait()
    assert await office.after(60) == ["writable-servers began"]
    leader.cut(*NAMES)
    assert await office.after(60) == ["protection began"]


async def test_without_a_limit_the_decision_to_go_on_is_news(office) -> None:
    office.setup = Setup()
    office.node().cut(*NAMES)
    await office.after(60)
    assert re.search("(?s)Nobody can save.*guard --now", office.text)
    office.world.commits = GOING_ON
    office.sender()(SYMPTOM)
    assert await office.after(100) == ["protection worse"]


async def test_a_full_disk_that_stops_postgresql_is_one_event(office) -> None:
    office.node()
    office.found = [FULL_DISK]
    office.found.append(
        Finding("slots", Severity.WARNING, "400 B of WAL will fill the primary's disk", traits=(Trait.FILLS_DISK,))
    )
    office.world.commits = NO_DATABASE
    assert await office.after(100) == ["protection began"]
    assert office.text.startswith("crm: CRITICAL: the disk of /dr")
    office.found, office.world.commits = [], WAITING
    assert await office.after(100) == ["protection over"]


async def test_a_second_files_agent_is_worse(office) -> None:
    office.world.tasks.append(asyncio.create_task(office.world.clock.sleep(1000)))
    primary = PrimaryState(False, "", "on", guard=GUARD_SESSION)
    for agent, stage in (("threefold_files_a", "began"), ("threefold_files_b", "worse")):
        office.sender("files")(faults.of_ended_standby(agent, primary, office.setup))
        assert await office.after(200) == [f"protection {stage}"]
        assert office.text.count(f"{agent} has ended") == 1


async def test_the_next_leader_ends_what_three_other_processes_began(office) -> None:
    office.world.tasks.append(asyncio.create_task(office.world.clock.sleep(1000)))
    primary = PrimaryState(False, "", "on", guard=GUARD_SESSION)
    office.sender("protect")(faults.of_ended_standby(APPLICATION_NAME, primary, office.setup))
    office.sender("files")(faults.of_ended_standby("threefold_files", primary, office.setup))
    office.sender()(
        guard_faults.going_on(
            "the protection service is not connected", "", detail="too few stores answer", origin=Origin.STORES
        )
    )
    assert await office.after(30) == ["protection began"]
    office.node()
    assert await office.after(200) == ["protection over"]


async def test_a_disk_that_fills_during_an_outage_is_worse(office) -> None:
    office.node().cut(*NAMES)
    await office.after(60)
    office.found = [FULL_DISK]
    assert await office.after(100) == ["protection worse"]


async def test_a_warning_about_a_store_hides_no_other_news_of_it(office) -> None:
    leader = office.node()
    office.found = [Finding("store-key/S1", Severity.WARNING, "S1 has a new key that is not in use")]
    await office.after(60)
    office.found.append(Finding("store-room/S1", Severity.WARNING, "store S1 has little room"))
    assert await office.after(60) == ["store-key/S1 worse"]
    leader.cut("S1")
    assert await office.after(60) == ["store-key/S1 worse"]
    leader.cut()
    assert await office.after(180) == ["store-key/S1 continues"]
    leader.cut("S1")
    assert await office.after(60) == ["store-key/S1 worse"]


@pytest.mark.parametrize("fault", ["source", "data-lost/log"])
async def test_the_end_of_an_outage_claims_no_protection_that_another_fault_denies(office, fault) -> None:
    office.node()
    office.found, office.world.commits = [Finding(fault, Severity.CRITICAL, "changes are missing")], NO_DATABASE
    await office.after(60)
    office.world.commits = WAITING
    assert await office.after(60) == ["protection over"]
    assert "Still open: changes are missing" in office.text
    assert not re.search("protected again|reaches the stores", office.text)


async def test_an_outage_that_another_machine_has_ended_silences_no_last_alert(office) -> None:
    ended = faults.of_ended_standby(APPLICATION_NAME, PrimaryState(False, "", "on"), office.setup)
    here = office.node(leads=False)
    here.monitor.limits = replace(here.monitor.limits, delay_s=60)  # the other machine is first
    office.sender("protect")(ended)
    assert await office.after(10) == ["protection began"]
    await here.monitor.notifier.store_news()
    office.node(machine="elsewhere")
    assert await office.after(100) == ["protection over"]
    office.sender("protect")(ended)
    assert await office.after(3) == ["protection began"]


async def test_a_delayed_end_does_not_follow_the_next_beginning(office) -> None:
    office.node()
    office.world.commits = NO_DATABASE
    await office.after(60)
    office.world.commits, office.world.receiver_error = WAITING, "refused"
    await office.after(120)
    office.world.commits, office.world.receiver_error = GOING_ON, ""
    office.sender()(SYMPTOM)
    assert await office.after(70) == ["protection over", "protection began"]


async def test_a_sentinel_does_not_end_a_cause_that_only_the_leader_sees(office) -> None:
    failing = Finding("files/docs/failing", Severity.CRITICAL, "files docs: cannot read the folder")
    office.node().monitor.files.findings = lambda *_: [failing]
    office.node(leads=False)
    office.world.commits = GOING_ON
    assert await office.after(220) == ["protection began"]


async def test_an_outage_of_the_files_does_not_hide_that_the_protection_is_unknown(office) -> None:
    leader, sentinel = office.node(), office.node(leads=False)
    leader.monitor.files.findings = lambda *_: [Finding("files/docs/failing", Severity.CRITICAL, "cannot read")]
    assert await office.after(50) == ["protection began"]
    leader.task.cancel()
    sentinel.cut(*NAMES)
    assert await office.after(120) == ["protection worse"]


async def test_reminders_and_a_receiver_that_was_away(office) -> None:
    office.node().monitor.notifier.grouping.rules.reminder_s = 200
    office.world.commits, office.world.receiver_error = NO_DATABASE, "refused"
    assert await office.after(60) == []
    office.world.receiver_error = ""
    assert await office.after(420) == ["protection began", "protection reminder", "protection reminder"]
    assert len({each.facts["since"] for each in office.got["phone"]}) == 1
    assert len(office.got["webhook"]) == 1


async def test_a_fault_that_an_earlier_release_has_sent_gets_only_its_end(office) -> None:
    leader = office.node()
    log = leader.monitor.notifier.log
    record = asdict(log.next_entry(Finding("store/S1", Severity.WARNING, "away"), "1", 1.0, "old", ()))
    del record["in_event"], record["telling"]
    log.merge([entry_from(record)])
    leader.cut("S1")
    assert await office.after(60) == []
    leader.cut()
    assert await office.after(60) == ["store/S1 fault_ended"]


async def test_a_folder_that_cannot_be_written_loses_no_message(office, tmp_path) -> None:
    (tmp_path / "here").write_text("no folder")
    office.node().cut(*NAMES)
    assert await office.after(60) == ["protection began"]


@pytest.mark.parametrize("end", ["succeeds", "hangs", "loses the stores"])
async def test_a_set_up_alarms_only_if_it_fails(office, end) -> None:
    leader = office.node()
    leader.monitor.sets_up, office.world.commits = (lambda: True), NOT_SET_UP
    await office.after(120)
    assert office.got == {"phone": [], "webhook": []}
    if end == "succeeds":
        office.world.commits = WAITING
        assert await office.after(60) == []
        office.world.commits = NOT_SET_UP
    elif end == "hangs":
        leader.monitor.sets_up = lambda: False
    else:
        leader.cut(*NAMES)
    assert await office.after(60) == ["protection began"]


async def test_a_set_up_that_ends_without_a_snapshot_alarms_but_the_first_scrub_has_time(office) -> None:
    leader = office.node()
    leader.monitor.sets_up = lambda: True
    office.found = [
        faults.of_job_age("snapshot", float("inf"), 9e4, "threefold snapshot"),
        faults.of_job_age("scrub", float("inf"), 1, "threefold store scrub"),
    ]
    assert await office.after(100) == []
    leader.monitor.sets_up = lambda: False
    assert await office.after(100) == ["snapshot began"]


async def test_postgresql_has_two_minutes_after_a_boot(office) -> None:
    office.node().monitor.boots, office.world.commits = True, NO_DATABASE
    assert await office.after(100) == []
    assert await office.after(60) == ["protection began"]


def test_the_mark_of_a_set_up_expires_without_progress(tmp_path) -> None:
    mark = SetUpMark(tmp_path, SystemClock())
    mark.begin()
    assert mark.holds()
    os.utime(tmp_path / ".setting-up", (0, SystemClock().now().timestamp() - 601))
    mark.extend()  # as a nightly snapshot does
    assert not mark.holds()
