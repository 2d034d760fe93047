"""Whether commits wait for the stores, according to the primary's settings and WAL senders."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from threefold.protect.leader.primary_watch import CommitLog
from threefold.protect.primary.agent_links import AgentLags, AwaitedPositions, WalSender
from threefold.protect.primary.commit_wait import (
    Effect,
    PrimaryState,
    awaited_standbys,
    commit_finding,
    effect_of,
    problems,
)
from threefold.protect.primary.primary_facts import Override

OURS = WalSender("threefold", "streaming", "quorum", ours=True)
WAITS = PrimaryState(
    in_recovery=False,
    standby_names="ANY 1 (threefold)",
    synchronous_commit="on",
    senders=(OURS,),
    system_identifier=7,
)


def _effects(state: PrimaryState, *, sync: bool = True) -> set[Effect]:
    return {effect_of(each) for each in problems(state, sync=sync, expected=7)}


def test_a_primary_that_waits_for_the_draas_server_has_no_problem() -> None:
    assert problems(WAITS, sync=True, expected=7) == ()


@pytest.mark.parametrize(
    ("names", "waits"),
    [
        ("threefold", True),
        ('first 1 ("Threefold")', True),
        ("ANY 1 (threefold, threefold)", True),
        ("", False),
        ("*", False),
        ("other", False),
        ("ANY 1 (threefold, other)", False),
        ("FIRST 1 (threefold, other)", False),
        ('"threefold,other"', False),
    ],
)
def test_commits_wait_only_if_the_standby_names_require_the_draas_server(names: str, waits: bool) -> None:
    assert _effects(replace(WAITS, standby_names=names)) == (set() if waits else {Effect.UNCONFIRMED})


def test_the_hint_starts_the_draas_server_before_it_changes_the_primary() -> None:
    for senders, first in (((OURS,), "on the primary: ALTER SYSTEM"), ((), "threefold protect; once it streams")):
        (found,) = problems(replace(WAITS, standby_names="", senders=senders), sync=True)
        assert found.remedy.startswith(first)


def test_a_required_but_missing_second_standby_blocks_commits() -> None:
    both = replace(WAITS, standby_names="ANY 2 (threefold, other)")
    assert _effects(both) == {Effect.BLOCKED}
    other = WalSender("other", "streaming", "quorum", ours=False)
    assert _effects(replace(both, senders=(OURS, other))) == set()
    assert _effects(replace(both, senders=(OURS, other, other))) == {Effect.UNCONFIRMED}


@pytest.mark.parametrize(
    ("value", "sync", "effects"),
    [
        ("on", True, set()),
        ("on", False, set()),
        ("remote_write", True, set()),
        ("remote_write", False, {Effect.BOUNDED}),
        ("remote_apply", True, {Effect.BLOCKED}),
        ("local", True, {Effect.UNCONFIRMED}),
        ("OFF", True, {Effect.UNCONFIRMED}),
        ("no", True, {Effect.UNCONFIRMED}),
        ("0", True, {Effect.UNCONFIRMED}),
        ("TRUE", True, set()),
        ("later", True, {Effect.UNKNOWN}),
    ],
)
def test_synchronous_commit_counts_for_the_server_and_for_roles(value: str, sync: bool, effects: set[Effect]) -> None:
    assert _effects(replace(WAITS, synchronous_commit=value), sync=sync) == effects
    override = Override(None, "app", "synchronous_commit", value)
    assert _effects(replace(WAITS, overrides=(override,)), sync=sync) == effects


@pytest.mark.parametrize(
    ("database", "role", "whose", "reset"),
    [
        (None, "app", "of role app ", 'ALTER ROLE "app" RESET'),
        (None, 'a"b', 'of role a"b ', 'ALTER ROLE "a""b" RESET'),
        ("crm", None, "of database crm ", 'ALTER DATABASE "crm" RESET'),
        ("crm", "app", "of role app in database crm ", 'ALTER ROLE "app" IN DATABASE "crm" RESET'),
        (None, None, "of every role ", "ALTER ROLE ALL RESET"),
    ],
)
def test_an_override_is_reported_with_its_reset(database: str | None, role: str | None, whose: str, reset: str) -> None:
    state = replace(WAITS, overrides=(Override(database, role, "synchronous_commit", "off"),))
    (found,) = problems(state, sync=True)
    assert whose in found.text
    assert reset in found.remedy


@pytest.mark.parametrize(
    ("change", "effect"),
    [
        ({"senders": ()}, Effect.BLOCKED),
        ({"senders": (), "slot_lost": True}, Effect.BLOCKED),
        ({"senders": (replace(OURS, state="catchup", sync_state="potential"),)}, Effect.BLOCKED),
        ({"senders": (replace(OURS, sync_state="async", flushed=1),)}, Effect.UNCONFIRMED),
        ({"senders": (replace(OURS, sync_state="async", flushed=None),)}, Effect.BLOCKED),
        ({"senders": (replace(OURS, ours=False),)}, Effect.UNCONFIRMED),  # another standby with the same name
        ({"senders": (OURS, replace(OURS, ours=False))}, Effect.UNCONFIRMED),
        ({"sees_standbys": False, "senders": ()}, Effect.UNKNOWN),
        ({"synchronous_commit": None}, Effect.UNKNOWN),
        ({"in_recovery": True}, Effect.BLOCKED),
        ({"system_identifier": 8}, Effect.UNCONFIRMED),
    ],
)
def test_other_states_that_prevent_the_wait(change: dict[str, Any], effect: Effect) -> None:
    assert _effects(replace(WAITS, **change)) == {effect}


AGENT = WalSender("threefold_files", "streaming", "sync", ours=False, flushed=100)
WITH_FILES = replace(
    WAITS, standby_names="FIRST 2 (threefold, threefold_files)", senders=(OURS, AGENT), agents=("threefold_files",)
)
SCANNING = replace(AGENT, sync_state="async", flushed=None)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, []),
        ({"senders": (OURS, AGENT, replace(SCANNING, state="startup"))}, []),
        ({"standby_names": "ANY 1 (threefold)", "senders": (OURS,)}, []),
        ({"senders": (OURS,)}, ["blocked: the files agent threefold_files is not connected.*threefold files run"]),
        ({"senders": (OURS, SCANNING)}, [r"blocked: .*has not confirmed yet.*'ANY 1 \(threefold\)'"]),
        ({"senders": (OURS,), "agents": ()}, [r"blocked: .*no \[\[files]] here.*'ANY 1 \(threefold\)'"]),
        ({"senders": (AGENT,)}, ["blocked: no protection service"]),
        ({"senders": ()}, ["blocked: no protection service", "blocked: the files agent"]),
        ({"lags_s": {"threefold_files": 11.0}}, ["blocked: .*has stopped confirming"]),
        ({"senders": (AGENT, AGENT)}, ["unconfirmed: .*share an application_name"]),
        ({"standby_names": "ANY 1 (threefold, threefold_files)"}, [r"unconfirmed: .*'FIRST 2 \(threefold, threef"]),
        ({"standby_names": "", "senders": (OURS, SCANNING)}, [r"unconfirmed: .*when threefold_files conf.*FIRST 2"]),
        (
            {"standby_names": "FIRST 3 (threefold, threefold_files, replica)"},
            [r"blocked: .*needs 3 standbys, and 2 .*not replica.*max_wait.*'FIRST 2 \(threefold, threefold_files\)'"],
        ),
        ({"standby_names": "ANY 2 (threefold, threefold_files, replica)"}, [r"(?s)unconf.*no longer wait for replica"]),
        (
            {"standby_names": "FIRST 3 (threefold, threefold_files, threefold_files_b)"},
            [r"blocked: the files agent threefold_files_b .*'FIRST 2 \(threefold, threefold_files\)'"],
        ),
    ],
)
def test_with_a_files_agent_the_problem_names_what_commits_wait_for(
    change: dict[str, Any], expected: list[str]
) -> None:
    found = problems(replace(WITH_FILES, **change), sync=True)
    texts = [f"{effect_of(each)}: {each.text.removeprefix('saves wait: ')} {each.remedy}" for each in found]
    assert all(re.match(pattern, text) for pattern, text in zip(expected, texts, strict=True)), texts


def test_an_agent_is_not_awaited_if_a_second_connection_can_confirm_in_its_place() -> None:
    replica = WalSender("replica", "streaming", "quorum", ours=False)
    state = replace(WITH_FILES, standby_names="ANY 3 (threefold, threefold_files, replica)")
    for replicas, awaited in (((replica,), True), ((replica, replica), False)):
        (link,) = replace(state, senders=(OURS, AGENT, *replicas)).agent_links or ()
        assert link.awaited is awaited


def test_an_agent_lags_only_while_it_lacks_a_position_that_the_draas_server_confirmed() -> None:
    lags = AgentLags()
    seen = [
        lags.observe((replace(OURS, flushed=ours), replace(AGENT, flushed=agent)), now).get("threefold_files")
        for now, (ours, agent) in enumerate([(10, 10), (20, 15), (30, 25), (40, 25), (40, 25), (40, 40), (40, None)])
    ]
    assert seen == [None, 0, 0, 1, 2, None, None]


@pytest.mark.parametrize("pause", [{"standby_names": "ANY 1 (threefold)"}, {"synchronous_commit": "local"}])
def test_an_agents_position_counts_only_while_all_later_commits_have_waited_for_it(pause: dict[str, str]) -> None:
    positions = AwaitedPositions()

    def after(wal_end: int, flushed: int | None, **changes: str) -> int | None:
        agents = () if flushed is None else (replace(AGENT, flushed=flushed),)
        state = replace(WITH_FILES, senders=(OURS, *agents), **changes)
        positions.observe(awaited_standbys(state, problems(state, sync=True), "threefold"), state.senders, wal_end)
        return positions.confirmed.get("threefold_files")

    assert after(10, 10) == 10
    assert after(20, None) == 10  # the agent has died, and commits wait for it
    assert after(30, None, **pause) is None
    assert after(40, None) is None
    assert after(50, 10) is None  # it is back, but has not reached the saves that returned without it
    assert after(60, 40) == 40


def test_each_change_is_logged_once() -> None:
    log, logged = CommitLog(), []

    def report(event: str, *, level: str = "info", **_: Any) -> None:
        logged.append((level, event))

    ends = commit_finding(Effect.UNCONFIRMED, "synchronous_standby_names is empty", "set it")
    blocked = commit_finding(Effect.BLOCKED, "no protection service is connected")  # commits still wait
    for found in ((ends,), (ends,), (), (blocked,), (ends,), (ends,), ()):
        log.observe(found, report)
    assert logged == [
        ("warning", "saves do not wait for the stores yet"),
        ("info", "saves wait for the stores"),
        ("error", "saves no longer wait for the stores"),
        ("info", "saves wait for the stores again"),
    ]
