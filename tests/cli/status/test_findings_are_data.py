"""What `status` concludes follows from the facts of the findings. Names from the user's system decide nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.statuses import PRIMARY, status_of
from threefold.cli.check.run import essential, finding_lines
from threefold.cli.shared import invocation
from threefold.cli.shared.output import Output
from threefold.cli.status import details, summary
from threefold.cli.status.all_systems import systems_lines
from threefold.health.alerts.event_rules import of_outage
from threefold.health.monitor.faults import of_protection
from threefold.health.monitor.system_condition import SystemCondition
from threefold.health.rules.causes import events_of
from threefold.health.rules.judgement import Core, Setup, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.kernel.output.hints import Shell, spelled
from threefold.protect.primary.commit_wait import problems
from threefold.protect.primary.primary_facts import Override

READER = Shell(sudo="sudo ", is_root=False, settings="--config F")
NAMES = ["leader", "scrub", "saves wait", "threefold check", "the guard", "x: threefold protect", "docs/howto/a.md"]
OTHER_STANDBY = "FIRST 2 (threefold, other)"
AGENT = "FIRST 2 (threefold, threefold_files)"


def _set(value: str, *, role: str | None = None, database: str | None = None) -> tuple[Override]:
    return (Override(database, role, "synchronous_commit", value),)


def _commits(**changes) -> Commits:
    """Return what the primary reports while a statement has waited for a minute."""
    return Commits(problems(replace(PRIMARY, **changes), sync=True), waiting_s=60.0)


@pytest.mark.parametrize(
    ("changes", "nobody_can_save", "has_way_out"),
    [
        ({"senders": ()}, True, True),
        ({"senders": (), "slot_lost": True}, True, True),
        ({"standby_names": AGENT}, True, True),
        # Threefold does not hold these commits back, so it has no way out.
        ({"synchronous_commit": "remote_apply"}, True, False),
        ({"synchronous_commit": None, "overrides": _set("remote_apply")}, True, False),
        ({"standby_names": OTHER_STANDBY}, True, False),
        ({"standby_names": OTHER_STANDBY, "stand_in": True}, True, False),
        # Somebody can save, or may have found a promoted server.
        ({"in_recovery": True}, False, False),
        ({"overrides": _set("remote_apply", role="app")}, False, False),
        ({"overrides": _set("remote_apply", database="shop")}, False, False),
        ({"synchronous_commit": "remote_apply", "overrides": _set("on", role="app")}, False, False),
        ({"synchronous_commit": "remote_apply", "standby_names": ""}, False, False),
        ({"senders": (), "overrides": _set("off", role="app")}, False, True),
        ({"standby_names": OTHER_STANDBY, "overrides": _set("off", role="app")}, False, False),
        ({"senders": (), "stand_in": True}, False, False),
    ],
)
def test_nobody_can_save_only_if_no_commit_returns(changes, nobody_can_save: bool, has_way_out: bool) -> None:
    assessment = status_of(commits=_commits(**changes)).assessment
    assert (assessment.nobody_can_save, bool(assessment.way_out)) == (nobody_can_save, has_way_out)


def test_a_spool_lets_users_save_unless_commits_wait_for_a_files_agent() -> None:
    spooling = {"seen": LeaderSeen("spooling", "", 1.0), "silent": ("S2", "S3")}
    assert not status_of(commits=_commits(), **spooling).assessment.nobody_can_save
    assert status_of(commits=_commits(standby_names=AGENT), **spooling).assessment.nobody_can_save


def test_an_alert_promises_no_end_of_a_wait_that_the_guard_cannot_end() -> None:
    status = status_of(commits=_commits(synchronous_commit="remote_apply"))
    setup = Setup(limit_s=30)
    health = judge(Core(status.commits, status.leader_seen, status.stores), Surroundings(setup))
    account = of_outage(events_of([*health.whole.reasons, of_protection(SystemCondition(health))]), setup)
    assert account.meaning == "Nobody can save until this is repaired."
    assert "guard --now" not in account.hint


@pytest.fixture
def printed(capsys, monkeypatch):
    """Print lines for a reader who needs sudo and --config, and return the output."""
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.setattr(invocation, "calling_shell", lambda _: READER)

    def run(lines) -> str:
        Output().report({}, *lines)
        return capsys.readouterr().out

    with invocation.invocation(for_person=True):
        yield run


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("whose", ["role", "database"])
def test_a_name_is_printed_as_it_is_and_decides_nothing(name: str, whose: str, printed) -> None:
    overrides = _set("off", **{whose: name})
    status = status_of(commits=_commits(overrides=overrides))
    assert (status.assessment.nobody_can_save, status.assessment.way_out) == (False, "")

    account = of_outage(events_of(status.assessment.reasons), Setup())
    outputs = [
        printed(summary.protection_lines(status)),
        printed(details.protection_lines(status, None)),
        printed(systems_lines([status])),
        printed(finding_lines(essential(status.assessment.reasons, has_second_site=False))),
        f"{account.happened} {spelled(account.hint, READER)}",
    ]
    for output in outputs:
        assert f"saves of {whose} {name} do not wait" in output
        assert overrides[0].reset in output


@pytest.mark.parametrize("name", NAMES)
def test_a_store_keeps_its_name_beside_a_command_that_is_spelled_for_the_reader(name: str, printed) -> None:
    status = status_of(silent=("S2", "S3"))
    stores = (*status.stores[:2], replace(status.stores[2], name=name))
    assessment = judge(Core(status.commits, status.leader_seen, stores), Surroundings()).whole

    output = printed(summary.protection_lines(replace(status, stores=stores, assessment=assessment)))

    assert f"the stores S2 and {name} are unavailable" in output
    assert "hint: sudo threefold store status --config F\n" in output
