"""Says in one sentence what a recovery from the stores would lose if it began now. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.words import duration, together
from threefold.operations.status.system_status import ProtectionStatus, SystemStatus
from threefold.operations.status.wording import UNKNOWN_RPO, database_rpo_text, except_accepted


def loss_sentence(whole: SystemStatus, doubts: Sequence[str] = ()) -> str:
    """Name the loss, or say that it is unknown. ``doubts`` are the stores' own reasons why commits may be missing."""
    status, points = whole.protection, whole.points
    if not isinstance(points, ThreefoldError) and not points.catalogue.summaries:
        return "No recovery is possible without a snapshot."
    if doubts:
        return f"A recovery now may lose changes: {'; '.join(doubts)}."
    if status.assessment.goes_on:
        return "A recovery now may lose all that was saved since the protection ended."
    if database_rpo_text(status) == UNKNOWN_RPO:
        return "What a recovery now would lose is unknown."
    if not isinstance(points, ThreefoldError) and whole.outlook is None:
        return "No snapshot is known to lead to the newest changes: see `threefold list`."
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


def _of_files(status: ProtectionStatus) -> Iterator[str]:
    """Yield the files that a recovery would lack."""
    for each in status.files:
        if each.rpo_s is None:
            yield f"files of {each.wanted.name}"
        elif not each.lossless:
            yield f"the files of the last {duration(each.rpo_s)} in {each.wanted.name}"
    if status.applications or status.leaves_out_files:
        yield "all files that are not protected"
