"""Words the question which history to recover, for the command line and the console. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from textwrap import fill
from typing import Any, Final

from threefold.kernel.errors import Refused
from threefold.kernel.output.words import plural, size
from threefold.recover.plan.log_histories import HistoryChoice

_WIDTH: Final = 72  # an error indents its hint
_INDENT: Final = " " * 5


@dataclass(frozen=True, slots=True)
class HistoryFacts:
    """What a person can recognise a history by. The fields appear in JSON, and None means "unknown".

    ``host`` is that of its DRaaS server. The stores have it from ``first`` to ``last``. ``commits`` counts those that
    the history ``compared_with`` lacks; unless ``exact``, there may be more. ``database_bytes`` is the size of the
    snapshot for its latest state, and None if that state has no usable snapshot. ``unprotected_until`` is the last
    sign of life of a server that went on as a copy after ``last``.
    """

    number: int
    host: str | None
    first: datetime
    last: datetime
    commits: int | None
    exact: bool
    compared_with: int
    log_bytes: int
    database_bytes: int | None
    unprotected_until: datetime | None = None

    @property
    def place(self) -> str:
        """Return the words that name the host."""
        return f"host {self.host}" if self.host else "an unknown host"

    @property
    def contents(self) -> str:
        """Return the words for the history's size, such as "3 commits that history 2 lacks; a database of 40 MB"."""
        changes = f"{size(self.log_bytes)} of log"
        if self.commits is not None and (self.commits or self.exact):
            bound = "" if self.exact else "at least "
            changes = f"{bound}{plural(self.commits, 'save')} that history {self.compared_with} lacks"
        if self.unprotected_until is not None:
            changes = (
                f"its server went on unprotected (last seen at {_second(self.unprotected_until)} UTC), and keeps that "
                "work if you run `threefold up --take-over` there instead"
            )
        if self.database_bytes is None:
            return f"{changes}; its latest state cannot be recovered: it has no usable snapshot"
        return f"{changes}; a database of {size(self.database_bytes)}"

    def __str__(self) -> str:
        """Return the history's entry in a list: its period, and below it its contents."""
        first = _second(self.first)
        last = _second(self.last)
        contents = fill(self.contents, _WIDTH, initial_indent=_INDENT, subsequent_indent=_INDENT)
        return f"  {self.number}: on {self.place}, from {first} to {last} UTC\n{contents}"


class UndecidedHistories(Refused, kind=Refused.kind):
    """A person has to choose one of the ``histories``, which are oldest first (recover/plan/log_histories.py)."""

    def __init__(self, histories: Sequence[HistoryFacts], boundaries: tuple[int, ...], fork: int = 0) -> None:
        super().__init__(
            f"the stores have {len(histories)} histories of this database, as after a clone or a rollback of its "
            "machine",
            hint="\n".join(["choose the one with the real work, and add --history NUMBER:", *map(str, histories)]),
        )
        self.histories = histories
        self._boundaries = boundaries
        self._fork = fork

    def choice(self, number: int) -> HistoryChoice:
        """Return the answer that chooses the history with this number."""
        return HistoryChoice(number, self._boundaries, self._fork)

    def facts(self) -> dict[str, Any]:
        """Return the histories, for the error's JSON."""
        return {"histories": [asdict(each) for each in self.histories]}


def _second(at: datetime) -> str:
    """Format a time in UTC, to the second and without its zone."""
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S}"
