"""A recovery says once whether commits are lost, and rules a loss out only as far as the stores can."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.plain_output import lapses
from threefold.kernel.errors import Damaged, KnownLoss
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.notes import FilesDoubt, Lack, Omission, StoreAway
from threefold.protect.files.restoring.files_doubts import Doubts
from threefold.protect.files.rows.lacking_files import LackCause
from threefold.protect.files.sources.path_changes import STILL_OPEN
from threefold.recover.files.files_losses import losses_of
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.files.recovered_rows import CheckedRows
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.point.point_doubts import single_store_note
from threefold.recover.point.protected_server import LeaderReport
from threefold.recover.point.verdict import LossKind, Verdict, verdict_of
from threefold.recover.wal.stop_point import StopPoint
from threefold.storage.quorum.degraded import PERIODS, Declaration

COMMIT, IDLE = (datetime(2027, 1, 2, hour, tzinfo=UTC) for hour in (10, 12))
END = Lsn(1000)
WAITS = LeaderReport((1, 1), IDLE, streaming=True, wal_end=(IDLE, END), commits_wait=True)


def _verdict(
    report: LeaderReport | None,
    *notes: str,
    target: Any = None,
    has_limit: bool = False,
    is_copy: bool = False,
    history: Any = None,
) -> Verdict:
    plan = Mock(target=target or Latest(), is_earlier_history=False, end=END, history=history)
    found = verdict_of(plan, StopPoint(END, 1, COMMIT, END), report, notes, has_limit=has_limit, is_copy=is_copy)
    assert not [each for each in lapses(found.loss) if each.startswith("term")]
    return found


@pytest.mark.parametrize(
    ("report", "has_limit", "words"),
    [
        (WAITS, False, "none is lost, unless"),
        (WAITS, True, "12:00:00 UTC are missing only if the old server worked on without the stores"),
        (replace(WAITS, wal_end=(IDLE, Lsn(1001))), True, "10:00:00 UTC are missing only if"),
        (replace(WAITS, stopped=True), False, "after Threefold had stopped"),
        (replace(WAITS, commits_wait=False), False, "missing only if they did not wait"),
        (replace(WAITS, confirms_early=True), False, "10:00:00 UTC may be missing"),
        (replace(WAITS, may_spool=True), False, "worked on without the stores"),
        (replace(WAITS, follows_source=True), False, "10:00:00 UTC may be missing"),
        (replace(WAITS, confirmed=Lsn(1001)), False, "10:00:00 UTC may be missing"),
        (replace(WAITS, confirmed=END), False, "none is lost, unless"),
        (None, False, "cannot show"),
    ],
)
def test_the_last_report_decides(report: LeaderReport | None, has_limit: bool, words: str) -> None:
    found = _verdict(report, has_limit=has_limit)
    assert words in found.loss
    assert found.is_warning == ("may be missing" in words)


def test_all_doubts_become_one_warning() -> None:
    period = Declaration(1, 1, END, IDLE.isoformat(), "db1", 0, name=f"{PERIODS}a").sentence
    found = _verdict(WAITS, period, period, single_store_note("S1", END), has_limit=True)
    assert found.is_warning
    assert [found.loss.count(each) for each in ("missing", "10:00:00", "db1", "only S1")] == [1, 1, 1, 1]


def test_a_store_that_is_away_can_have_the_last_saves() -> None:
    away = StoreAway("S3 does not answer").about("S3")
    assert _verdict(WAITS, away).kind is LossKind.NONE
    found = _verdict(WAITS, away, has_limit=True)
    assert (found.kind, "S3 did not answer" in found.loss) == (LossKind.NOT_RULED_OUT, True)
    warning = found.knowing([FilesDoubt("a file may be cut")]).loss
    assert ("S3 did not answer" in warning, "no loss" in warning) == (True, False)


def test_a_warning_about_files_does_not_hide_that_saves_can_be_missing() -> None:
    assert "saves after 2027-01-02 12:00:00" in _verdict(WAITS, FilesDoubt("a file may be cut"), has_limit=True).loss


def test_a_chosen_moment_is_no_loss() -> None:
    assert _verdict(WAITS, target=Time(IDLE)) == Verdict("2027-01-02 12:00:00 UTC")


def test_the_result_warns_of_rows_without_their_files() -> None:
    found = _verdict(WAITS, FilesDoubt("files may be missing"), target=Time(IDLE))
    assert found == Verdict("2027-01-02 12:00:00 UTC", "files may be missing.", LossKind.POSSIBLE)


def test_a_copy_is_silent_only_if_all_commits_waited() -> None:
    assert not _verdict(WAITS, is_copy=True).loss
    assert "missing" in _verdict(replace(WAITS, commits_wait=False, confirms_early=True), is_copy=True).loss


def test_the_newest_history_lacks_the_commits_of_the_others() -> None:
    assert "only another history has" in _verdict(WAITS, history=Mock()).loss


@pytest.mark.parametrize(("target", "start", "warns"), [(COMMIT, 2000, False), (COMMIT, 500, True), (IDLE, 2000, True)])
def test_unprotected_work_after_the_chosen_moment_is_no_warning(target: datetime, start: int, warns: bool) -> None:
    period = Declaration(1, 1, Lsn(start), IDLE.isoformat(), "db1", 0, name=f"{PERIODS}a").sentence
    assert _verdict(WAITS, period, target=Time(target)).is_warning == warns


def _rows(cause: LackCause) -> dict[str, CheckedRows]:
    return {"rows": CheckedRows(1, lacking={"offer.pdf": cause})}


@pytest.mark.parametrize(
    ("found", "kind"),
    [
        ({}, LossKind.NONE),
        (_rows(LackCause.NEVER_RETURNED), LossKind.NONE),
        ({"notes": ["the owners have new numbers"]}, LossKind.NONE),
        ({"follows": True}, LossKind.NOT_RULED_OUT),
        ({"added_later": True, "incomplete": "protected only later"}, LossKind.NOT_RULED_OUT),
        ({"doubts": Doubts(["the agent had stopped"])}, LossKind.NOT_RULED_OUT),
        ({"notes": [FilesDoubt("a file may be cut")]}, LossKind.POSSIBLE),
        ({"unstored": [Mock()]}, LossKind.POSSIBLE),
        ({"unstored": [Mock(reason=STILL_OPEN)]}, LossKind.NONE),
        (_rows(LackCause.UNKNOWN), LossKind.POSSIBLE),
        (_rows(LackCause.UNPROTECTED), LossKind.CERTAIN),
        ({"incomplete": "versions have expired"}, LossKind.CERTAIN),
        ({"error": Damaged("lost"), "follows": True}, LossKind.CERTAIN),
    ],
)
def test_no_loss_is_said_only_if_the_files_are_whole(found: dict[str, Any], kind: LossKind) -> None:
    verdict = _verdict(WAITS).knowing(losses_of(RecoveredSet("docs", **found)))
    assert verdict.kind is kind
    assert ("none is lost" in verdict.loss) == (kind is LossKind.NONE)


def test_a_known_loss_stays_and_ends_the_command_with_an_error() -> None:
    _verdict(WAITS, FilesDoubt("files may be missing")).raise_known_loss()
    found = _verdict(WAITS, Lack("a page is damaged"), single_store_note("S1", END))
    later = Verdict.of_earlier_run(found.saved()).knowing([FilesDoubt("a file may be cut"), Omission("a part")])
    assert all(words in later.loss for words in ("only S1", "a page", "a file"))
    with pytest.raises(KnownLoss):
        later.raise_known_loss()


def test_a_continued_recovery_repeats_the_verdict_of_an_earlier_release() -> None:
    assert Verdict.of_earlier_run({"loss": "Saves may be missing.", "is_warning": True}).is_warning
    assert "threefold list" in Verdict.of_earlier_run(None).loss
