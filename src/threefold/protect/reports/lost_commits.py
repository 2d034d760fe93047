"""A loss: commits that a part of the log has, and that the primary of the next part lacks. Pure.

The leader that begins a part marks the previous one in slot 0 if the primary lacks some of its WAL. So the question
is stored together with the new part, and stays open until a count or a person answers it (stored_losses.py). Parts that
earlier releases ended have no mark: whether a person chose their end is not recorded.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, FreeText, Remedy
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.json_records import Mandatory
from threefold.storage.quorum.history import EarlierPart

# Stored, so it never changes. It ends the reason, because earlier releases copy that text but reject a further field.
_MARK: Final = "; the primary lacked WAL of this part"
_NAMED_TABLES: Final = 5
_UNANSWERED: Final = "the clients of the last ones may not have received an answer"


def reason_of_part(reason: str, *, lacks: bool) -> str:
    """Return the text to store as the reason why a part of the log ended, with the mark of a possible loss.

    The mark is added only with ``lacks``, which means that the next primary lacks WAL of this part.
    """
    return reason + _MARK if lacks else reason


def marked(earlier: Iterable[EarlierPart]) -> list[EarlierPart]:
    """Return those of the earlier parts of the log that are marked as possibly holding lost commits."""
    return [part for part in earlier if part.reason.endswith(_MARK)]


@dataclass(frozen=True, slots=True)
class LostTable:
    """How many rows the lost transactions changed in one table.

    ``replaced`` means that one of them truncated or dropped the table.
    """

    database: str
    table: str
    inserted: int = 0
    updated: int = 0
    deleted: int = 0
    replaced: bool = False


@dataclass(frozen=True, slots=True)
class LossCount:
    """The count of the lost transactions: those that the log has after ``fork``.

    ``fork`` is the LSN up to which the next primary has the same WAL. ``transactions`` includes the ``prepared`` ones,
    which have not ended, and those ``without_table``. Unless ``exact``, there may be more. ``first`` and ``last`` are
    their times, by the old primary's clock. ``all_tables`` is false if some began before the WAL that was read.

    ``command`` recovers the transactions, and is empty if the part has no snapshot. ``deliberate`` means that a person
    chose the fork, and nothing was counted.
    """

    fork: str
    transactions: int = 0
    exact: bool = True
    prepared: int = 0
    without_table: int = 0
    first: str = ""
    last: str = ""
    tables: Mandatory[tuple[LostTable, ...]] = ()
    all_tables: bool = True
    command: str = ""
    deliberate: bool = False


@dataclass(frozen=True, slots=True)
class Acceptance:
    """The decision of a person to accept a loss: when it was made, and by whom."""

    at: str
    by: str


class LossState(StrEnum):
    """What is known and decided about a possible loss."""

    UNKNOWN = "unknown"  # not counted yet, or the count cannot be read
    OPEN = "open"
    ACCEPTED = "accepted"
    DELIBERATE = "deliberate"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class Loss:
    """A part of the log that may hold lost commits, with their count and their acceptance if these exist.

    ``trouble`` says why the stored count cannot be read.
    """

    part: EarlierPart
    count: LossCount | None = None
    accepted: Acceptance | None = None
    trouble: str = ""

    @property
    def id(self) -> int:
        """Return the number by which users name this loss: that of the epoch that began the next part."""
        return self.part.ended_by

    @property
    def state(self) -> LossState:
        """Return whether the loss is uncounted, open, accepted or deliberate, or has turned out to have no commits."""
        if self.accepted is not None:
            return LossState.ACCEPTED
        if self.count is None:
            return LossState.UNKNOWN
        if self.count.deliberate:
            return LossState.DELIBERATE
        return LossState.OPEN if self.count.transactions or not self.count.exact else LossState.NONE

    @property
    def undecided(self) -> bool:
        """Return whether the loss is uncounted or open, so that it is reported and prune keeps its data."""
        return self.state in {LossState.UNKNOWN, LossState.OPEN}

    @property
    def accept_command(self) -> str:
        """Return the command with which a person accepts this loss."""
        return Command("status", "--accept-loss", str(self.id))


def amount(count: LossCount | None) -> str:
    """Put the number of lost transactions into words: ``92``, ``at least 92`` or ``an unknown number of``."""
    if count is None or not (count.transactions or count.exact):
        return "an unknown number of"
    return f"{'' if count.exact else 'at least '}{count.transactions:,}"


def period(count: LossCount | None) -> str:
    """Put into words when the lost transactions were written: ``at ...``, ``from ... to ...``, or unknown."""
    if count is None or not count.first:
        return "at an unknown time"
    first, last = _moment(count.first), _moment(count.last)
    return f"at {first}" if first == last else f"from {first} to {last}"


def places(count: LossCount | None) -> str:
    """Put into words where the lost transactions wrote: the tables with the most rows, and whether there are more."""
    if count is None or not count.transactions:
        return "unknown tables"
    names = [f"{each.table} (database {each.database})" for each in count.tables[:_NAMED_TABLES]]
    if further := len(count.tables) - len(names):
        names.append(plural(further, "further table"))
    if count.without_table:
        names.append("objects other than tables")
    if not (count.all_tables and count.exact):
        names.append("possibly others" if names else "unknown tables")
    return ", ".join(names)


def remedy(loss: Loss, separator: str = "\n") -> str:
    """Tell the operator how to recover the lost transactions into a copy, and how to end the alarm.

    Each step ends with its command. ``separator`` stands between the steps.
    """
    if loss.count is None:
        return Remedy(
            "`threefold protect` counts them, and logs a failure; to go on without them: ", loss.accept_command
        )
    if not loss.count.command:
        return Remedy(
            "no snapshot precedes them, so they cannot be recovered; to end this report: ", loss.accept_command
        )
    recover = Remedy("recover them into a copy: ", FreeText(loss.count.command))  # the stored count has it as a text
    return Remedy(recover, separator, "when you have what you need: ", loss.accept_command)


def describe(loss: Loss) -> str:
    """Describe an undecided loss for the operator: which primary lacks how many transactions, when and where."""
    count, server = loss.count, f"the primary that took over at {_moment(loss.part.ended)}"
    if count is None:
        return f"unknown whether {server} lacks saves: {loss.trouble or 'they are not counted yet'}"
    if not count.transactions:
        return f"{server} may lack saves: its WAL differs from the log's since an unknown position"
    what = f"{amount(count)} {'transaction' if count.transactions == 1 else 'transactions'}"
    prepared = f" ({count.prepared:,} only prepared)" if count.prepared else ""
    return f"{server} lacks {what} of the log{prepared}: written {period(count)}, in {places(count)}; {_UNANSWERED}"


def loss_reasons(losses: Iterable[Loss]) -> list[Finding]:
    """Turn each undecided loss into a reason in the system's state.

    New commits are protected despite a loss, so it only degrades the protection. An uncounted loss makes it unknown.
    """
    return [_reason(each) for each in losses if each.undecided]


def _reason(loss: Loss) -> Finding:
    if loss.count:
        return Finding(f"loss/{loss.id}", Severity.WARNING, describe(loss), remedy(loss))
    return Finding(f"loss-unknown/{loss.id}", Severity.UNKNOWN, describe(loss), remedy(loss))


def _moment(iso: str) -> str:
    """Format an ISO 8601 time in UTC for a message, to the second."""
    return f"{datetime.fromisoformat(iso):%Y-%m-%d %H:%M:%S} UTC"
