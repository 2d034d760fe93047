"""The default output of `threefold status` names each cause once, in plain words, and hides no fault."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.plain_output import assert_plain, unwrapped
from tests.support.statuses import NOW, SERVER_ABSENT, status_of
from threefold.cli.shared.output import Output
from threefold.cli.status import summary
from threefold.features.undo.undo_health import Watcher
from threefold.features.undo.watcher_beacon import WatchState
from threefold.health.rules.files_condition import SetCondition
from threefold.health.rules.judgement import Core, Setup, Surroundings, degraded, judge
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.health.status.system_status import SystemStatus
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.notes import Doubt, StoreAway
from threefold.protect.primary.active_site import GUARD_SESSION
from threefold.protect.primary.commit_wait import GOES_ON
from threefold.recover.estimate.current_estimate import RecoveryOutlook
from threefold.recover.estimate.estimate import DEFAULT_RATES

ALL = ("S1", "S2", "S3")
STOPPED = LeaderSeen("stopped", "", 30.0)
GOING_ON = Commits((GOES_ON,))
NO_LOSS = "would lose no save"


def points_with(snapshots):
    summaries = [SimpleNamespace(stopped=NOW, size=1, damaged_pages=())] * snapshots
    return SimpleNamespace(extent=None, catalogue=SimpleNamespace(summaries=summaries, lost_pins=list))


def stopped(limit_s):
    status = status_of(seen=STOPPED, commits=Commits((SERVER_ABSENT,), guard=GUARD_SESSION))
    core = Core(status.commits, STOPPED, status.stores)
    return replace(
        status, assessment=judge(core, Surroundings(Setup(limit_s=limit_s, protect="threefold up dr"))).whole
    )


@pytest.fixture
def printed(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")

    def show(status, notes=(), *, snapshots=1, folder=None, points=None):
        watcher = Watcher("watching", "", [], WatchState(""))
        outlook = RecoveryOutlook(SimpleNamespace(total=90), None, DEFAULT_RATES, (), None, False)
        whole = SystemStatus(status, points or points_with(snapshots), (watcher,), outlook if snapshots else None)
        if not any(each.answers for each in status.stores):
            whole = SystemStatus(status, Unavailable("too few stores answer"), (watcher,))
        Output().report({}, *summary.protection_lines(status, folder), *summary.other_lines(whole, notes))
        text = capsys.readouterr().out
        assert_plain(text, max_lines=None if status.assessment.reasons else 12)
        return unwrapped(text)

    return show


def test_a_healthy_system_gets_its_state_its_loss_its_time_and_its_limit(printed):
    text = printed(status_of())
    assert text.startswith("crm at north: protected")
    assert all(each in text for each in (NO_LOSS, "about 1 min 30 s", "no drill has measured", "Files outside"))


@pytest.mark.parametrize(
    ("status", "cause", "loss"),
    [
        (status_of(silent=("S3",), reason="S3 cannot be reached"), "S3", NO_LOSS),
        (status_of(silent=ALL), "S1, S2 and S3 are unavailable", "is unknown"),
        (status_of(silent=ALL, commits=GOING_ON), "S1, S2 and S3 are unavailable", "may lose all that was saved"),
        (stopped(10), "Threefold was stopped", "is unknown"),
        (status_of(commits=Commits(None, "Connection refused")), "cannot query PostgreSQL", "is unknown"),
    ],
)
def test_a_common_fault_has_one_cause_and_one_hint(printed, status, cause, loss):
    away = [StoreAway(f"{each.name} is away").about(each.name) for each in status.stores if not each.answers]
    text = printed(status, away)
    assert (text.count(cause), text.count("hint:")) == (1, 1)
    assert text.index(cause) < text.index("hint:") < text.index(loss)


def test_the_command_to_go_on_is_shown_unless_work_goes_on_within_a_minute(printed):
    assert "--now" not in printed(stopped(30))
    assert all("--now" in printed(stopped(limit_s)) for limit_s in (90, 3600, None))


def test_the_way_out_stands_below_the_headline_and_not_below_another_cause(printed):
    status = stopped(30)
    other = Finding("loss/1", Severity.WARNING, "3 saves are only in the stores")
    text = printed(replace(status, assessment=degraded(status.assessment, [other])))
    assert text.rindex("way out:") < text.index(other.cause)


def test_an_outage_hides_neither_another_fault_nor_the_stores_reason(printed):
    status = status_of(silent=ALL, reason="certificate has expired")
    loss = Finding("loss/1", Severity.WARNING, "3 saves are only in the stores", "threefold list")
    text = printed(replace(status, assessment=degraded(status.assessment, [loss])))
    assert all(each in text for each in (loss.cause, loss.remedy, "S2: certificate has expired"))


def test_a_stopped_up_is_the_cause_of_its_silent_stores(printed):
    assert "do not answer hint: threefold up /dr" in printed(status_of(silent=ALL), folder=Path("/dr"))


@pytest.mark.parametrize("has_database", [True, False])
def test_a_stopped_up_explains_only_the_postgresql_that_it_runs(has_database):
    status = status_of(silent=ALL, commits=Commits(None, "Connection refused"))
    lines = summary.protection_lines(status, Path("/dr"), has_database=has_database)
    assert ("Connection refused" in "".join(lines)) is not has_database


def test_a_note_is_shown_with_its_remedy(printed):
    note = Finding("sheet-outdated", Severity.NOTE, "the printed sheet is outdated", "threefold keys sheet")
    assert f"Note: {note.cause} hint: {note.remedy}" in printed(status_of(notes=(note,)))


@pytest.mark.parametrize(("rpo_s", "loss"), [(0, NO_LOSS), (20, "of the last 20 s in docs"), (None, "files of docs")])
def test_the_loss_includes_the_files(printed, rpo_s, loss):
    files = SetCondition(wanted=SimpleNamespace(name="docs"), runs=True, faults={}, rpo_s=rpo_s)
    assert loss in printed(status_of(files=(files,)))


def test_nothing_is_promised_without_a_snapshot_or_against_the_stores_doubt(printed):
    assert "No recovery is possible" in printed(status_of(), snapshots=0)
    text = printed(status_of(), [Doubt("the guard ...").because("work went on since noon")] * 2)
    assert (text.count("since noon"), NO_LOSS in text) == (1, False)


def test_nothing_is_promised_if_the_snapshots_cannot_be_listed(printed):
    assert "would lose is unknown" in printed(status_of(), points=Unavailable("no list in time"))


def test_the_stores_doubt_reaches_up_which_keeps_no_notes(printed):
    points = points_with(1)
    points.extent = SimpleNamespace(end=1, notes=[Doubt("...").because("work went on since noon")])
    assert "may lose changes: work went on" in printed(status_of(), points=points)


def test_a_spool_is_named_and_its_commits_do_not_wait(printed):
    text = printed(status_of(seen=LeaderSeen("spooling", "", 1.0), silent=("S1", "S2")))
    assert all(each in text for each in ("own disk", "may lose all that was saved"))
    assert "saves wait" not in text


def test_local_stores_limit_the_promise(printed):
    local = Finding("stores-at-site", Severity.WARNING, "all three stores are on this machine")
    assert "this machine, and would be lost with it." in printed(status_of(), summary.site_notes(local))
    assert not summary.site_notes(replace(local, severity=Severity.NOTE))


@pytest.mark.parametrize(
    ("fault", "severity", "words"),
    [
        ("data-lost/database", Severity.CRITICAL, "earlier moments"),
        ("data-lost/database", Severity.WARNING, NO_LOSS),
        ("drill-failed", Severity.WARNING, "may fail"),
        ("damaged-pages", Severity.WARNING, "could lose the rows on damaged pages"),
    ],
)
def test_the_loss_and_the_time_agree_with_known_damage(printed, fault, severity, words):
    status = status_of()
    core = Core(status.commits, status.leader_seen, status.stores)
    health = judge(core, Surroundings(faults=[Finding(fault, severity, "something is damaged")]))
    text = printed(replace(status, assessment=health.whole))
    assert words in text
    assert ("would take" in text) == (severity is Severity.WARNING)
