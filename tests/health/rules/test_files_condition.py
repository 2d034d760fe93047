"""The state and the RPO of a set of files, and what `threefold status` says about them."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from rich.console import Console

from threefold.cli.status import details, plugin_line
from threefold.cli.status.all_systems import systems_lines
from threefold.health.rules.files_condition import assess_files, with_files
from threefold.health.rules.protection import Assessment, Commits, LeaderSeen, Protection
from threefold.health.status.json_form import systems_json
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.kernel.lsn import Lsn
from threefold.protect.applications.known_applications import Application, lacking_files, may_lack_files, presets
from threefold.protect.primary.agent_links import AgentLink
from threefold.protect.primary.commit_wait import Effect, commit_finding
from threefold.protect.reports.files_beacon import AgentStatus, BusyFile, SetStatus, WantedSet, files_problem
from threefold.protect.reports.leader_beacon import LeaderStatus

NOW, NAME = datetime(2026, 1, 1, tzinfo=UTC), "threefold_files"
WANTED = WantedSet("attachments", "/files", NAME, waits=True)
SET = SetStatus("attachments", "/files", waits=True, store_seconds=0.2, files=1200, bytes=3 * 10**9)
LINK = AgentLink(NAME, confirms=True, awaited=True)
COMMITS = Commits((), agents=(LINK,), wanted_names=f"FIRST 2 (threefold, {NAME})")
DATABASE = Assessment(Protection.PROTECTED, True, ())
LEADER = LeaderStatus(1, "", "host", "", 1, 1, "", "streaming", "", 1, 1, Lsn(0), Lsn(0), "sync", 0)
WITHOUT_FILES = ProtectionStatus(
    system="crm",
    site="",
    at=NOW,
    assessment=DATABASE,
    sites=Sites(),
    stores=(),
    leader=LEADER,
    leader_seen=LeaderSeen("streaming", "", 1.0),
)
PENDING = {
    "pending_files": 2,
    "pending_bytes": 10**9,
    "pending_since": (NOW - timedelta(seconds=40)).isoformat(),
    "pending_paths": ("[big].mp4",),
}


def _status(*, wanted=WANTED, commits=COMMITS, agent=None, beacons=None, **of_set: Any) -> ProtectionStatus:
    beacon = replace(AgentStatus(NAME, "web", 1, "", "running", sets=(replace(SET, **of_set),)), **agent or {})
    files = assess_files([wanted], {NAME: (beacon, True)} if beacons is None else beacons, commits, NOW)
    return replace(WITHOUT_FILES, assessment=with_files(DATABASE, files), database=DATABASE, files=files)


def _linked(**change: Any) -> Commits:
    return replace(COMMITS, agents=(replace(LINK, **change),))


def _problem(kind: str) -> dict[str, Any]:
    return {"problems": (files_problem(kind, f"it has {kind}"),)}


def _text(lines: list[Any]) -> str:
    console = Console(width=80)
    with console.capture() as captured:
        for line in lines:
            console.print(line)
    assert "…" not in captured.get()
    return " ".join(captured.get().split())


@pytest.mark.parametrize(
    ("change", "state", "rpo_s", "said"),
    [
        ({}, "protected", 0, "with its files (attachments)"),
        (_problem("mass-change"), "degraded", 0, "but files attachments: it has mass-change"),
        (_problem("too-few-watches"), "degraded", None, "too-few-watches"),
        ({"commits": _linked(cut_off=True)}, "unprotected", None, "threefold_files cannot write to two stores"),
        (PENDING, "degraded", 40, "2 files (1.0 GB) not stored yet: [big].mp4, ..."),
        (PENDING | {"pending_since": ""}, "degraded", None, "not stored yet"),
        (PENDING | {"first_copy": True}, "degraded", None, "the first copy is not finished"),
        ({"starting": True}, "degraded", None, "first scan"),
        ({"commits": _linked(confirms=False)}, "degraded", None, "first scan"),
        ({"commits": _linked(awaited=False)}, "degraded", 0.2, "= 'FIRST 2 (threefold, threefold_files)'"),
        ({"commits": _linked(awaited=False, lag_s=7.0)}, "degraded", 7, "saves do not wait for them"),
        ({"commits": _linked(awaited=False), "store_seconds": 0}, "degraded", None, "saves do not wait for them"),
        ({"commits": replace(COMMITS, problems=(commit_finding(Effect.BOUNDED, ""),))}, "degraded", 0.2, "not wait"),
        ({"wanted": replace(WANTED, waits=False)}, "degraded", 0.2, "saves do not wait for them"),  # a managed source
        ({"waits": False, "scan_seconds": 12}, "degraded", 12.2, "they are scanned"),
        (_problem("root-missing"), "degraded", None, "root-missing"),
        (_problem("unreadable"), "degraded", None, "unreadable"),
        (_problem("of-a-later-version"), "degraded", None, "of-a-later-version"),
        (_problem("failing"), "unprotected", None, "failing"),
        ({"name": "other"}, "unprotected", None, "runs with other settings"),
        ({"commits": replace(COMMITS, agents=())}, "unprotected", None, "on web is not connected"),
        ({"commits": replace(COMMITS, agents=()), "beacons": {NAME: (None, True)}}, "unprotected", None, "not run yet"),
        ({"agent": {"state": "stopped"}}, "degraded", None, "is starting"),  # the beacon of the start before
        ({"commits": Commits(None)}, "unknown", None, "unknown whether the files agent"),
        ({"beacons": {}}, "unknown", None, "too few stores answer"),
    ],
)
def test_no_output_claims_more_than_was_measured(change: dict[str, Any], state: str, rpo_s: float, said: str) -> None:
    status = _status(**change)
    (row,) = json.loads(json.dumps(systems_json([status])))["systems"]
    assert (row["protection"], row["protected"]) == (state, rpo_s == 0)
    assert (row["files"][0]["protection"], row["files"][0]["rpo_seconds"]) == (state, rpo_s)
    text = _text(details.protection_lines(status, None))
    assert text.startswith(f"crm: {state}")
    assert said in text
    assert ("each save" in text) == ("no save would be lost" in text) == (rpo_s == 0)
    line, code = plugin_line.of_one(status)
    assert (code == 0) == (state == "protected")
    assert line.endswith("rpo_attachments=U;;;0") == (rpo_s is None)
    assert f"unknown {state}" in _text(systems_lines([status, WITHOUT_FILES]))


def test_a_slow_file_is_among_the_notes_of_its_set() -> None:
    status = _status(busy_files=(BusyFile("cache.db", 10**7, ("/cache.db",), "if it is a cache"),))
    (note,) = systems_json([status])["systems"][0]["files"][0]["notes"]
    assert 'exclude = ["/cache.db"]' in note


def test_without_files_the_status_says_that_they_are_not_protected() -> None:
    assert "Files outside the database" in _text(details.protection_lines(WITHOUT_FILES, None))
    redmine = replace(WITHOUT_FILES, applications=(Application(presets()["redmine"], "tickets"),))
    text = _text(details.protection_lines(redmine, None))
    assert text.startswith("crm: only the database is protected")
    assert "Redmine in database tickets keeps attachments and keys in files outside the database" in text
    assert "no save would be lost" not in text


@pytest.mark.parametrize("sets", [["configuration"], ["configuration", "configuration-tickets"]])
def test_sets_of_keys_alone_do_not_protect_the_attachments(sets: list[str]) -> None:
    redmine = [Application(presets()["redmine"], "tickets")]
    assert may_lack_files(sets)
    text = _text(details.protection_lines(replace(_status(), applications=lacking_files(redmine, sets)), None))
    assert "Redmine in database tickets keeps attachments in files outside the database" in text
    assert not any(claim in text for claim in ("with its files", "no save would be lost"))
    assert lacking_files(redmine, [*sets, "uploads"]) == ()
    assert not may_lack_files([*sets, "uploads"])
