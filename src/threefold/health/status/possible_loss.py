"""Says in one sentence what a recovery from the stores would lose if it began now. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from threefold.health.rules.causes import ERASED
from threefold.health.status.system_status import ProtectionStatus, SystemStatus
from threefold.health.status.wording import UNKNOWN_RPO, database_rpo_text, except_accepted
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Severity
from threefold.kernel.output.words import duration, together
from threefold.protect.reports.lost_data import DATABASE

_SIGNS_OF_FAILURE: Final = frozenset({"drill-failed", "scrub-failed", "verify-failed"})  # ids; not one store's bad copy


def loss_sentence(whole: SystemStatus, doubts: Sequence[str] = ()) -> str:
    """Name the loss, or say that it is unknown. ``doubts`` are the stores' own reasons why commits may be missing."""
    status, points = whole.protection, whole.points
    reasons = status.assessment.reasons
    if any(each.id == ERASED for each in reasons):
        return "A recovery from the stores as they are now would fail."
    if not isinstance(points, ThreefoldError) and not points.catalogue.summaries:
        return "No recovery is possible without a snapshot."
    if recovery_would_fail(status):
        return "For the earlier moments that can be recovered, see `threefold list`."  # the cause says the rest
    if doubts:
        return f"A recovery now may lose changes: {'; '.join(doubts)}."
    if status.assessment.goes_on or any(each.kind == "spool" for each in reasons):
        return "A recovery now may lose all that was saved since the protection ended."
    if database_rpo_text(status) == UNKNOWN_RPO or isinstance(points, ThreefoldError):
        return "What a recovery now would lose is unknown."
    if whole.outlook is None:
        return "No snapshot is known to lead to the newest changes: see `threefold list`."
    may_fail = any(each.id in _SIGNS_OF_FAILURE for each in reasons)
    return _measured_loss(status) + (" But it may fail: see above." if may_fail else "")


def recovery_would_fail(status: ProtectionStatus) -> bool:
    """Decide whether the stores lack data without which the database's newest state cannot be recovered."""
    reasons = status.assessment.reasons
    return any(each.id in {f"data-lost/{DATABASE}", ERASED} and each.severity is Severity.CRITICAL for each in reasons)


def _measured_loss(status: ProtectionStatus) -> str:
    """Say what a recovery that succeeds would lack."""
    if losses := [*_of_database(status), *_of_files(status)]:
        return f"A recovery now could lose {together(losses)}."
    if not status.assessment.protected:
        return "A recovery now would lose no confirmed row. For the files, see above."
    further = "further " if status.has_open_loss else ""
    return f"A recovery now would lose no {further}confirmed change{except_accepted(status)}."


def _of_database(status: ProtectionStatus) -> Iterator[str]:
    """Yield what the recovered database would lack."""
    if (lag := database_rpo_text(status)) != "0":
        yield f"the newest changes ({lag})"
    if any(each.kind == "unlogged-tables" for each in status.assessment.reasons):
        yield "the rows of unlogged tables"
    if any(each.kind == "damaged-pages" for each in status.assessment.reasons):
        yield "the rows on damaged pages"


def _of_files(status: ProtectionStatus) -> Iterator[str]:
    """Yield the files that a recovery would lack."""
    for each in status.files:
        if each.rpo_s is None:
            yield f"files of {each.wanted.name}"
        elif not each.lossless:
            yield f"the files of the last {duration(each.rpo_s)} in {each.wanted.name}"
    if status.applications or status.leaves_out_files:
        yield "all files that are not protected"
