"""A finding keeps its facts in a beacon or a fault log, and one of an earlier release gets them from its sentences."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from math import inf

import pytest

from tests.support.statuses import PRIMARY, SERVER_ABSENT, stalled_agent, status_of
from threefold.health.alerts.fault_log import FaultLog, entry_from
from threefold.health.checks.disks import on_own_disk
from threefold.health.checks.store_room import room_finding
from threefold.health.monitor import faults, guard_faults
from threefold.health.rules.causes import Event, what_happened
from threefold.health.rules.judgement import Setup
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.kernel.errors import Refused
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.output.hints import Shell, spelled
from threefold.kernel.output.remedy import Command, commands_of
from threefold.protect.leader.heir_admission import Barred
from threefold.protect.primary.commit_wait import GOES_ON, CommitReport, problems
from threefold.protect.primary.primary_facts import Override
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.stored_findings import FACTS, finding_from, finding_record, in_earlier_words
from threefold.storage.room import Room

READER = Shell(sudo="sudo ", is_root=False, settings="--config F", manual="/manual")
FINDINGS = [
    SERVER_ABSENT,
    GOES_ON,
    stalled_agent("threefold_files"),
    *problems(replace(PRIMARY, standby_names=""), sync=True),
    *problems(replace(PRIMARY, synchronous_commit="remote_apply"), sync=True),
    *problems(replace(PRIMARY, standby_names="FIRST 3 (threefold, threefold_files, other)"), sync=True),
    *status_of(seen=LeaderSeen("stopped", "", 30.0)).assessment.reasons,
    *status_of(silent=("S3",)).assessment.reasons,
    *status_of(commits=Commits(None, "timed out")).assessment.reasons,
    faults.of_job_age("scrub", inf, 1.0, Command("store scrub")),
    faults.of_job_age("snapshot", 9.0, 1.0, Command("snapshot")),
    faults.of_ended_standby("threefold", PRIMARY, Setup()),
    faults.of_ended_standby("threefold_files", PRIMARY, Setup()),
    guard_faults.going_on("the protection service is not connected", "The primary has room for 1 GB more WAL."),
    on_own_disk(room_finding("S1", Room(free=0, used=1))),
    Refused("no", hint="run `threefold check`, and see docs/howto/a.md").as_finding("other", Severity.WARNING),
]


def _facts(finding: Finding) -> dict[str, object]:
    """Return all that the rules and the readers get from a finding."""
    names = ("origin", "explained_by", "blocks_commits", "failed_stores", "traits", "names", "outlook")
    return {name: getattr(finding, name) for name in names} | {
        "traits": set(finding.traits),
        "plain": finding.plain.text,
        "happened": what_happened(Event(finding)),
        "typed": spelled(finding.remedy, READER),
    }


def _read_again(status: leader_beacon.LeaderStatus) -> leader_beacon.LeaderStatus:
    keyring = Keyring(bytes(32))
    return leader_beacon.BEACON.decode(leader_beacon.BEACON.encode(status, keyring, bytes(NONCE_BYTES)), keyring)


@pytest.mark.parametrize("finding", FINDINGS, ids=lambda each: each.text[:50])
def test_a_finding_is_read_with_its_facts_whichever_release_has_stored_it(finding: Finding) -> None:
    record = json.loads(json.dumps(finding_record(finding)))
    assert _facts(finding_from(record)) == _facts(finding)
    assert commands_of(finding_from(record).remedy) == commands_of(finding.remedy)

    del record[FACTS]  # as an earlier release copies it
    assert _facts(finding_from(record)) == _facts(finding)

    record |= {name: in_earlier_words(record[name]) for name in ("cause", "consequence")}  # as it words its own
    assert _facts(finding_from(record)) == _facts(finding)


@pytest.mark.parametrize(
    "cause",
    ["the DRaaS server is not connected", "the protection service is not connected"],
    ids=["earlier", "present"],
)
def test_the_period_of_a_guard_keeps_its_cause_in_both_wordings(cause: str) -> None:
    found = guard_faults.going_on(cause, "")
    assert (found.origin, found.plain_failure) == (Origin.SERVICE, "Threefold is not connected")


def test_a_beacon_has_the_words_by_which_an_earlier_release_decides() -> None:
    named_like_a_fault = Override(None, "saves wait", "synchronous_commit", "off")
    reported = (GOES_ON, SERVER_ABSENT, *problems(replace(PRIMARY, overrides=(named_like_a_fault,)), sync=True))
    status = replace(status_of().leader, commits=CommitReport(reported))

    stored = leader_beacon.BEACON.to_stored(status)["puts_per_store"]["+"]["commits"]["problems"]
    assert [each["text"] for each in stored[:2]] == [
        "work goes on unprotected: the guard confirms commits, and a loss of the site would lose them",
        "commits wait: no DRaaS server is connected to the primary",
    ]
    assert [each.text for each in _read_again(status).commits.problems] == [each.text for each in reported]


@pytest.mark.parametrize("finding", FINDINGS, ids=lambda each: each.text[:50])
def test_the_fault_log_keeps_the_facts(finding: Finding) -> None:
    entry = FaultLog().next_entry(finding, "id", 1.0, "sender", ())
    logged = entry_from(json.loads(json.dumps(asdict(entry)))).finding
    assert _facts(replace(logged, severity=finding.severity)) == _facts(finding)


def test_the_sentences_of_a_record_with_facts_decide_nothing() -> None:
    finding = Finding("leader", Severity.CRITICAL, "saves wait: too few stores answer", "threefold check")
    assert _facts(finding_from(finding_record(finding))) == _facts(finding)


def test_the_facts_of_a_later_version_are_left_out() -> None:
    record = finding_record(SERVER_ABSENT)
    record[FACTS] |= {"origin": "moon", "traits": ["new"], "remedy": [{"video": 1}], "more": 1}
    found = finding_from(record)
    assert (found.origin, found.traits, found.remedy, found.blocks_commits) == (None, (), "threefold protect", True)


@pytest.mark.parametrize("is_earlier_release", [False, True])
def test_the_beacon_of_a_barred_server_says_why_commits_wait(is_earlier_release: bool) -> None:
    error = Barred("the primary is fenced", hint="switch over")
    status = replace(
        status_of().leader,
        state="waiting-for-primary",
        reason=f"{'commits' if is_earlier_release else 'saves'} wait: the primary is fenced; switch over",
        barred=None if is_earlier_release else error.finding,
    )
    read = _read_again(status)
    assert _facts(read.barred) == _facts(error.finding)
    assert read.reason.startswith("commits wait: ")  # by which an earlier release knows it
