"""Divides the log into the histories between which nothing has decided. Pure.

A clone, or a machine that was rolled back, has production's id and lacks some of its commits. Its DRaaS server begins a
new part of the log, and only a person knows which part has the real work. A *boundary* is the last part of such a
history. It ceases to be one when its loss is decided (health/loss.py), or when a later succession replaces a server.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from threefold.engine.health.loss import marked
from threefold.engine.production.succession import Chain, replacements
from threefold.engine.recover.plan.log import LogExtent
from threefold.engine.recover.plan.log_part import part_for
from threefold.engine.recover.plan.targets import Target, Time
from threefold.kernel.errors import BadInput, NotFound
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.parts import PART_MAX, timeline_of
from threefold.storage.vault.manifest import Summary


@dataclass(frozen=True, slots=True)
class HistoryChoice:
    """One of the histories into which the parts with the numbers ``boundaries`` divide the log. The oldest is 1."""

    number: int
    boundaries: tuple[int, ...]

    @property
    def is_newest(self) -> bool:
        """Return whether this history has the newest part of the log."""
        return self.number > len(self.boundaries)

    @property
    def parts(self) -> range:
        """Return the numbers that the parts of this history can have."""
        ends = (-1, *self.boundaries, PART_MAX)
        return range(ends[self.number - 1] + 1, ends[self.number] + 1)

    def last_part(self, newest: LogExtent) -> int:
        """Return the number of the part that has this history's latest state."""
        return min(self.parts[-1], newest.part)

    def snapshots(self, snapshots: Sequence[Summary]) -> list[Summary]:
        """Return those of the snapshots that were taken in this history."""
        return [each for each in snapshots if each.part in self.parts]


@dataclass(frozen=True, slots=True)
class WantedHistory:
    """What a person has said about the history to recover.

    ``number`` is that of ``--history``. ``answer`` is an earlier choice, which counts while the boundaries are the
    same.
    """

    number: int | None = None
    answer: HistoryChoice | None = None

    def among(self, boundaries: tuple[int, ...]) -> HistoryChoice | None:
        """Return the wanted history, or None if the person has chosen none of these.

        Raises BadInput for a number without a boundary: the history that it meant may have been given up since.
        """
        if self.answer and self.answer.boundaries == boundaries and self.number in {None, self.answer.number}:
            return self.answer
        if self.number is None:
            return None
        if not boundaries:
            hint = "omit --history; `threefold list` has the commands for earlier parts of the log"
            raise BadInput(f"cannot choose history {self.number}: the stores show no undecided histories", hint=hint)
        if not 1 <= self.number <= len(boundaries) + 1:
            raise BadInput(f"history {self.number} not found", hint=f"the histories are 1 to {len(boundaries) + 1}")
        return HistoryChoice(self.number, boundaries)


def diverged_parts(earlier: Sequence[EarlierPart], newest_began_on: int) -> list[EarlierPart]:
    """Return the parts whose WAL the next primary lacked, although it was not promoted to a higher timeline.

    ``newest_began_on`` is the first timeline of the part after ``earlier``. A person who accepts another database
    system, as after pg_upgrade, has decided about all parts before it.
    """
    began_on = [*(timeline_of(part.spans[0].timeline) for part in earlier), newest_began_on]
    found: list[EarlierPart] = []
    for part, next_timeline in zip(earlier, began_on[1:], strict=True):
        if part.successor:
            found.clear()
        elif next_timeline <= part.timeline:
            found.append(part)
    return marked(found)


def is_settled(part: EarlierPart, chain: Chain, system: int) -> bool:
    """Decide whether a server has replaced another at the end of this part, or later."""
    own = replacements(chain, system)
    return bool(own) and (part.number, part.end) <= own[-1].log_end


def is_after(boundary: int, target: Target, snapshots: Sequence[Summary], newest: LogExtent) -> bool:
    """Decide whether a target would come from a later part than ``boundary``, even one without a snapshot yet."""
    if isinstance(target, Time) and all(target.at < each.stopped for each in snapshots):
        return False  # no history has it
    try:
        return part_for(snapshots, newest, target) > boundary
    except NotFound:
        return True
    except BadInput:  # a time at which its part had no snapshot
        ended = next(part.ended for part in newest.earlier if part.number == boundary)
        return isinstance(target, Time) and target.at > datetime.fromisoformat(ended)
