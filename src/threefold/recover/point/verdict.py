"""Tells the user which moment a recovery has brought back, and whether anything is lost. Pure.

Only this module decides that. Each step that knows of something missing says so in a note of kernel/output/notes.py.
The terminal, JSON, the exit code, the console and drills follow the `Verdict`.

The stores prove what they have, but never that the old server stopped there: one that is cut off looks like a lost
one. So each sentence that reports no loss names the condition under which that holds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

from threefold.kernel.errors import KnownLoss
from threefold.kernel.output.notes import Doubt, FilesDoubt, Lack, Omission, StoreAway
from threefold.kernel.output.words import together
from threefold.recover.folder.marker import SavedVerdict
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.point.protected_server import LeaderReport
from threefold.recover.wal.stop_point import StopPoint

_NO_SIGN: Final = "The stores show no loss. "


class LossKind(StrEnum):
    """What a recovery knows about a loss. The values appear in JSON."""

    NONE = "none"  # the stores show none
    NOT_RULED_OUT = "not-ruled-out"  # nothing points to one, but something was left out, or the stores cannot tell
    POSSIBLE = "possible"
    CERTAIN = "certain"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The database is as it was at ``as_of``. ``loss`` says what is or may be missing, if there is anything to say."""

    as_of: str = ""
    loss: str = ""
    kind: LossKind = LossKind.NOT_RULED_OUT

    @property
    def is_warning(self) -> bool:
        """Tell whether something points to a loss."""
        return self.kind in {LossKind.POSSIBLE, LossKind.CERTAIN}

    def knowing(self, notes: Iterable[str]) -> Verdict:
        """Return the verdict that also takes these notes into account. A note can only make it worse."""
        distinct = list(dict.fromkeys(notes))
        of_saves = _if_worked_on(self.as_of) if self.kind is LossKind.NONE else self.loss.removeprefix(_NO_SIGN)
        if signs := [note for note in distinct if isinstance(note, Lack | FilesDoubt | Doubt)]:
            is_certain = self.kind is LossKind.CERTAIN or any(isinstance(note, Lack) for note in signs)
            found = ". Also, ".join(signs)
            text = f"{of_saves.removesuffix('.')}. Also, {found}." if self.is_warning else f"{found}. {of_saves}"
            return Verdict(self.as_of, text.rstrip(), LossKind.CERTAIN if is_certain else LossKind.POSSIBLE)
        omissions = [note for note in distinct if isinstance(note, Omission)]
        if self.is_warning or not omissions:
            return self
        return Verdict(self.as_of, f"{of_saves} Note that {', and that '.join(omissions)}.".lstrip())

    def raise_known_loss(self) -> None:
        """Raise KnownLoss if saved data is missing. Call this after the result is printed."""
        if self.kind is LossKind.CERTAIN:
            raise KnownLoss(
                "the database is recovered, but saved data is missing",
                hint="the result names it; everything else can be used",
            )

    def saved(self) -> SavedVerdict:
        """Return the verdict as the folder's marker keeps it."""
        return SavedVerdict(as_of=self.as_of, loss=self.loss, kind=self.kind.value)

    @classmethod
    def of_earlier_run(cls, saved: SavedVerdict | None) -> Verdict:
        """Return the verdict that a folder's marker has kept."""
        if saved is None:
            return cls(loss="`threefold list` shows whether the stores can lack the last saves.")
        without_kind = LossKind.POSSIBLE if saved.get("is_warning") else LossKind.NOT_RULED_OUT
        return cls(saved.get("as_of", ""), saved.get("loss", ""), LossKind(saved.get("kind", without_kind)))


def verdict_of(
    plan: ReplayPlan,
    stop: StopPoint,
    report: LeaderReport | None,
    notes: Sequence[str],
    *,
    has_limit: bool,
    is_copy: bool,
) -> Verdict:
    """Judge a recovery by the doubts among its ``notes``, and by the leader's last ``report``.

    ``has_limit``: [system] max_wait may have let the old server work on without the stores.
    """
    wants_newest = isinstance(plan.target, Latest) and not plan.is_earlier_history
    last = stop.last_commit or plan.snapshot.stopped

    # Collect the signs of a loss.
    doubts = (each for each in notes if isinstance(each, Doubt) and not _begins_after_target(each, plan, stop))
    reasons = list(dict.fromkeys(each.reason for each in doubts))
    if wants_newest and report and not is_copy:
        reasons += _reported_reasons(report, plan)
    if isinstance(plan.target, Time) and not (reasons or stop.notes):  # a note can say that the replay ends earlier
        last = plan.target.at
    others = [note for note in notes if not isinstance(note, Doubt)]
    if reasons:
        warning = f"saves after {_shown(last)} may be missing: {'; '.join(reasons)}."
        return Verdict(_shown(last), warning, LossKind.POSSIBLE).knowing(others)
    verdict = _without_sign(plan, last, report, has_limit=has_limit, is_copy=is_copy)

    # If only one store answered while work went on, only that store has the saves and the record of that period.
    away = sorted({note.store for note in notes if isinstance(note, StoreAway)})
    if wants_newest and has_limit and away:
        verdict = Verdict(verdict.as_of, f"{verdict.loss} {together(away)} did not answer, and may have such saves.")
    return verdict.knowing(others)


def _without_sign(
    plan: ReplayPlan, last: datetime, report: LeaderReport | None, *, has_limit: bool, is_copy: bool
) -> Verdict:
    """Say under which condition commits after the ``last`` one are lost, although nothing points to that."""
    if not isinstance(plan.target, Latest):
        return Verdict(_shown(last))
    if report is None or plan.is_earlier_history:
        return Verdict(_shown(last), f"The stores cannot show whether saves after {_shown(last)} are missing.")
    if report.wal_end and report.wal_end[1] <= plan.end and not report.follows_source:
        last = max(last, report.wal_end[0])  # the server was idle after its last commit
    moment = _shown(last)
    if plan.history:
        return Verdict(moment, f"The saves that only another history has are left out. {_if_worked_on(moment)}")
    kind = LossKind.NOT_RULED_OUT if is_copy else LossKind.NONE
    return Verdict(moment, _without_known_loss(report, moment, has_limit=has_limit, is_copy=is_copy), kind)


def _begins_after_target(doubt: Doubt, plan: ReplayPlan, stop: StopPoint) -> bool:
    """Decide whether a doubt concerns only work after the chosen moment.

    Both the position and the time must show it: positions repeat on other timelines, and the commits of an unprotected
    period can have waited since before its time.
    """
    if doubt.start is None or isinstance(plan.target, Latest):
        return False
    position, began = doubt.start
    moment = plan.target.at if isinstance(plan.target, Time) else stop.last_commit or plan.snapshot.stopped
    return max(stop.end, stop.quiet_until) <= position and moment < began


def _reported_reasons(report: LeaderReport, plan: ReplayPlan) -> list[str]:
    """List the signs of a loss in the leader's last report."""
    if report.follows_source:
        return ["they did not wait for the stores, and the managed database's copy can have lacked earlier ones too"]
    if report.confirms_early:
        return ["saves did not wait for the stores"]
    if report.confirmed is not None and report.confirmed > plan.end:
        return ["the old server has written more than this recovery has read"]
    return []


def _without_known_loss(report: LeaderReport, moment: str, *, has_limit: bool, is_copy: bool) -> str:
    """Say under which condition commits after ``moment`` are lost, although the stores show no sign of it."""
    has_exception = has_limit or report.may_spool or report.follows_source
    always_waited = report.commits_wait and not has_exception
    if is_copy:  # its original may work, or be lost
        return "" if always_waited and not report.stopped else _if_worked_on(moment)
    if report.stopped:
        condition = "the old server worked on after Threefold had stopped, for example after pg_upgrade"
    elif always_waited:
        return (
            "Saves waited for the stores, so none is lost, unless the old server ran during this recovery, or "
            "that wait was switched off."
        )
    elif has_limit or report.may_spool:
        setting = "max_wait" if has_limit else "without_quorum"
        condition = f"the old server worked on without the stores, which {setting} allows, or during this recovery"
    else:
        condition = "they did not wait for the stores, or the old server ran during this recovery"
    return f"{_NO_SIGN}Saves after {moment} are missing only if {condition}."


def _if_worked_on(moment: str) -> str:
    """Return the statement that holds whatever has become of the old server."""
    return f"If the original has saves after {moment}, they are missing here."


def _shown(moment: datetime) -> str:
    """Format a time for the user, rounded down to a second."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
