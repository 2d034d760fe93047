"""The cause is found among the findings that the judgement really gives, and nothing unrelated hides behind it."""

from __future__ import annotations

import pytest

from tests.features.console.states import ENDED, GOING_ON, NO_ANSWER, NOBODY_SAVES, STORE_DOWN, judged
from tests.support.statuses import stalled_agent
from threefold.health.checks.disks import on_own_disk
from threefold.health.rules.causes import events_of, what_happened, with_one_restart
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.protect.reports.stored_findings import with_facts_of_text

AGENT_STALLS = Commits((stalled_agent("threefold_files"),))
ALL_SILENT = judged(commits=AGENT_STALLS, seen=LeaderSeen("streaming", "", 60.0), silent=("S1", "S2", "S3"))
NO_DATABASE = judged(commits=NO_ANSWER, seen=LeaderSeen("waiting-for-primary", "", 1))


@pytest.mark.parametrize(
    ("status", "origin", "words"),
    [
        (STORE_DOWN, None, "S3 does not answer"),
        (NOBODY_SAVES, Origin.STORES, "the stores S2 and S3 are unavailable"),
        (GOING_ON, Origin.STORES, "the stores S2 and S3 are unavailable"),
        (ALL_SILENT, Origin.STORES, "the stores S1, S2 and S3 are unavailable"),
        (NO_DATABASE, Origin.DATABASE, "Threefold cannot query PostgreSQL"),
        (judged(seen=ENDED), Origin.SERVICE, "Threefold (process 7) has ended"),
    ],
)
def test_one_failure_is_one_event(status, origin, words) -> None:
    (event,) = events_of(status.assessment.reasons)
    assert event.origin is origin
    assert what_happened(event).startswith(words)
    assert set(event.findings) == set(status.assessment.reasons)


@pytest.mark.parametrize(
    "fault", ["loss/1", "writable-servers", "data-lost/log", "store-create-once/S1", "commit-wait/unconfirmed", "new"]
)
def test_no_outage_explains_another_fault(fault) -> None:
    other = Finding(fault, Severity.CRITICAL, "something else")
    for status in (ALL_SILENT, NO_DATABASE, GOING_ON):
        assert other in [each.cause for each in events_of([*status.assessment.reasons, other])]


def test_only_what_shares_a_disk_shares_its_event() -> None:
    primary, own, first, second = (
        Finding(each, Severity.WARNING, "little room")
        for each in ("primary-disk", "own-disk", "store-room/S1", "store-room/S2")
    )
    events = events_of([on_own_disk(primary), own, on_own_disk(first), second])
    assert [(each.cause.id, len(each.consequences)) for each in events] == [("own-disk", 2), ("store-room/S2", 0)]


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        ("commits wait: too few stores answer", Origin.STORES),
        ("commits wait: 1 of 3 stores take writes, two are needed", Origin.STORES),
        ("cannot read the DRaaS server's status from the stores", Origin.STORES),
        ("the DRaaS server failed: cannot connect to the primary: refused", Origin.DATABASE),
        ("the DRaaS server has no connection to the primary", Origin.DATABASE),
        ("the DRaaS server (process 7) has ended", Origin.SERVICE),
        ("the DRaaS server was stopped", Origin.SERVICE),
        ("the DRaaS server does not report", Origin.SERVICE),
        ("commits wait: the files agent threefold_files is not connected to the primary", Origin.AGENT),
        ("commits do not wait for the stores: synchronous_standby_names is empty", Origin.SETTING),
    ],
)
def test_the_texts_in_stored_records_keep_their_cause(text: str, origin: Origin) -> None:
    (event,) = events_of([with_facts_of_text(Finding("protection", Severity.CRITICAL, text))])
    assert event.origin is origin


def test_a_change_that_the_files_agent_may_have_adopted_is_not_called_without_effect_on_all_of_threefold() -> None:
    outdated = [
        Finding(f"settings-outdated/{role}", Severity.WARNING, role, "restart", host="vm", names=("store S1",))
        for role in ("protect", "watch")
    ]
    (event,) = events_of(outdated)
    assert with_one_restart(event).cause.cause == "parts of Threefold on vm have started before a change of store S1"
