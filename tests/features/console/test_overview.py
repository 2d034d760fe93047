"""The overview and the list of systems say what `threefold status` says, and draw where the data stops."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.features.console.states import (
    ENDED,
    GOING_ON,
    NOBODY_SAVES,
    PROTECTED,
    SITE_LOST,
    STORE_DOWN,
    judged,
    with_standby,
)
from tests.support.statuses import NOW, stalled_agent, status_of
from threefold.features import console
from threefold.features.console.console_visit import TEMPLATES
from threefold.features.console.pages import overview_page, systems_page
from threefold.features.console.pages.overview_flow import picture_of
from threefold.features.console.pages.overview_page import charts_of
from threefold.features.console.shown_systems import CURRENT_S
from threefold.features.undo.undo_health import Watcher
from threefold.features.undo.watcher_beacon import Alert, WatchState
from threefold.health.rules.files_condition import assess_files
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.health.status.status_lines import SetupItem
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.hints import Shell
from threefold.protect.primary.commit_wait import Effect, commit_finding
from threefold.protect.reports.files_beacon import WantedSet
from threefold.protect.reports.wait_history import STEP_S, WaitHistory

MARKUP = '<img src=x onerror="alert(1)">'
NOT_WAITING = Commits((commit_finding(Effect.UNCONFIRMED, "saves do not wait for the stores", "threefold check"),))
NO_AGENT = assess_files([WantedSet("media", "/media", "threefold_files", True)], {}, Commits((), agents=()), NOW)


def _html(template: str, context: dict[str, Any], *, operator: bool = True) -> str:
    visit = SimpleNamespace(is_operator=operator, base="/l/s/crm", base_of="/l/s/{}".format)
    return TEMPLATES.get_template(template).render(context, visit=visit)


def _overview(
    status: ProtectionStatus, watcher: Watcher | None = None, *, operator: bool = True, done: tuple = ()
) -> str:
    setup = tuple(
        SetupItem(key="", title="A goal", done=each, text="A fact.", command="threefold something", page="a.md")
        for each in done
    )
    given = overview_page.FromSettings(("north", "south"), True, setup)
    context = overview_page.context_of(status, given, None, watcher)
    return _html("overview_live.html", context, operator=operator)


@pytest.mark.parametrize(
    ("status", "into_leader", "to_stores", "primary"),
    [
        (PROTECTED, "flows", "flows flows flows", "answers"),
        (STORE_DOWN, "flows", "flows flows stops", "answers"),
        (NOBODY_SAVES, "flows", "flows stops stops", "saves wait"),
        (GOING_ON, "flows", "flows stops stops", "saves without protection"),
        (judged(seen=ENDED), "stops", "idle idle idle", "saves wait"),
        (status_of(seen=LeaderSeen("streaming", "", 60.0)), "stops", "idle idle idle", "saves wait"),
        (
            status_of(seen=LeaderSeen("streaming", "", 60.0), silent=("S1", "S2", "S3")),
            "idle",
            "idle idle idle",
            "answers",
        ),
        (status_of(commits=Commits(None, "refused")), "idle", "idle idle idle", "no answer"),
        (status_of(commits=NOT_WAITING), "flows", "flows flows flows", "saves without protection"),
    ],
)
def test_the_picture_shows_where_the_data_stops(
    status: ProtectionStatus, into_leader: str, to_stores: str, primary: str
) -> None:
    picture = picture_of(status, ("north", "south"))
    first, leader = picture.lanes[0].nodes
    assert (first.state, leader.inflow, " ".join(picture.to_stores)) == (primary, into_leader, to_stores)
    assert (picture.site, picture.other_site) == ("north", "south")


def test_files_stop_at_an_agent_that_is_not_connected() -> None:
    _, files = picture_of(status_of(files=NO_AGENT), ()).lanes
    assert ([node.state for node in files.nodes], files.outflow) == (["not stored", "not connected"], "idle")


def test_commands_are_spelled_for_the_shell_of_the_visitor() -> None:
    context = overview_page.context_of(judged(seen=ENDED), overview_page.FromSettings((), True, ()), None, None)
    html = _html("overview_live.html", {**context, "shell": Shell(sudo="sudo ", settings="--system crm")})
    assert ">sudo threefold guard --now --system crm</code>" in html
    assert ">sudo threefold protect --system crm</code>" in html


def test_a_fault_has_its_cause_and_remedy_and_no_rpo() -> None:
    html = _overview(judged(seen=ENDED))
    assert "<h2>Nobody can save</h2>" in html
    assert "<dfn>Protection service:</dfn>" in html
    assert all(each in html for each in (">threefold guard --now</code>", "--release</code>", "/actions/go-on"))
    assert "The protection service (process 7) has ended: saves wait until one runs." in html
    assert ">threefold protect</code>" in html
    assert "would be lost" not in html


def test_with_silent_stores_the_pages_lead_with_them_and_not_with_the_files_agent() -> None:
    stalled = Commits((stalled_agent("threefold_files"),))
    status = judged(commits=stalled, seen=LeaderSeen("streaming", "", 60.0), silent=("S1", "S2", "S3"))
    lead, _, details = _overview(status).partition("<details>")
    assert "The stores S1, S2 and S3 are unavailable" in lead
    assert "files agent" not in lead
    assert "has stopped confirming" in details


def test_work_that_goes_on_unprotected_is_at_risk_and_needs_no_way_out() -> None:
    html = _overview(GOING_ON)
    assert "<h2>Unprotected</h2>" in html
    assert re.search("The cause:</span> 1 of 3 stores take writes", html)
    assert "All that was saved since work went on unprotected" in html
    assert not re.search("guard --now|/actions/go-on", html)


@pytest.mark.parametrize("status", [PROTECTED, STORE_DOWN, NOBODY_SAVES, GOING_ON, SITE_LOST, with_standby(SITE_LOST)])
def test_the_overview_has_no_term_of_the_protocol(status: ProtectionStatus) -> None:
    text = re.sub(r"<[^>]*>", " ", _overview(status))
    assert not re.findall("(?i)epoch|LSN|timeline|leader|voting|beacon|quorum|RPO|streaming", text)


def test_the_list_of_the_setup_is_prominent_only_while_something_is_missing_and_no_outage_is_shown() -> None:
    assert '<h2 id="setup">' in _overview(PROTECTED, done=(True, False))
    assert "<summary>Before you leave it alone: 1 of 2 done" in _overview(SITE_LOST, done=(True, False))
    assert "<summary>Before you leave it alone: 1 of 2 done" in _overview(PROTECTED, done=(True, None))
    assert "<summary>Ready to be left alone" in _overview(PROTECTED, done=(True, True))


def test_messages_and_table_names_stay_text_and_a_viewer_gets_no_action() -> None:
    alert = Alert("1", 812, NOW.isoformat(), MARKUP, 9000, [], "", f"{MARKUP}: 9,000 rows", "undo", marks=[MARKUP])
    status, watcher = (
        with_standby(status_of(silent=("S3",), reason=MARKUP)),
        Watcher("watching", "", [alert], WatchState("")),
    )
    html, viewed = _overview(status, watcher), _overview(status, watcher, operator=False)
    assert "<img" not in html + viewed
    assert all(each in html for each in ("/actions/drill", "/actions/failover", 'name="transaction" value="812"'))
    assert not re.search("/actions/|<form", viewed)
    assert "/records?since=2026-01-01T11%3A59%3A00%2B00%3A00" in viewed


def test_the_worst_system_is_first_and_an_unmeasured_one_claims_nothing() -> None:
    statuses = {"a": status_of(), "b": status_of(silent=("S3",)), "d": GOING_ON, "e": NOBODY_SAVES}
    rows = [systems_page.row_of(replace(each, system=name), overview_page.UNKNOWN) for name, each in statuses.items()]
    html = _html("systems_live.html", systems_page.context_of([*rows, systems_page.SystemRow("c")]))
    shown = [re.findall(r'(?:<bdi>|class="pill[^"]*">)(\w+)', row)[:2] for row in html.split("<tr>")[2:]]
    assert shown == [["e", "Nobody"], ["d", "Unprotected"], ["b", "Degraded"], ["a", "Protected"], ["c", "Measuring"]]
    assert "Nobody can save in e." in html


def test_the_charts_mark_the_time_without_a_leader() -> None:
    now = NOW.timestamp()
    history = WaitHistory().with_sample(now - 3 * STEP_S, 0.002, 0.0).with_sample(now, 0.004, 20.0)
    wait, lag = charts_of(history, now)
    assert (wait.span, wait.gaps, [step for step, _ in wait.bars]) == ("30 min", (12, 13), [11, 14])
    assert (wait.summary, lag.summary) == ("last 4.0 ms, highest 4.0 ms", "last 21 s, highest 21 s")
    assert charts_of(history, now + 100 * STEP_S) == ()


def test_no_claim_is_older_than_five_seconds() -> None:
    script = (Path(console.__file__).parent / "static/console.js").read_text()
    stale_ms, check_ms = (int(re.findall(each, script)[0]) for each in (r"STALE_MS = (\d+)", r"Interval\(mark, (\d+)"))
    assert CURRENT_S + (stale_ms + check_ms) / 1000 <= 5
