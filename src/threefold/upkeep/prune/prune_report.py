"""The result of a prune. Its fields are those of `threefold prune --json`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from threefold.kernel.lsn import Lsn
from threefold.kernel.output import words
from threefold.storage.quorum.objects import ZERO_LSN
from threefold.upkeep.prune.file_sets import PrunedSet
from threefold.upkeep.prune.repack import RepackReport
from threefold.upkeep.prune.survey import SurveyResult


@dataclass(slots=True)
class PruneReport:
    """What a prune run has marked, deleted and kept. Byte counts are totals over all stores."""

    dry_run: bool
    kept: Mapping[str, str] = field(default_factory=dict)
    wal_from: Lsn = ZERO_LSN
    single_moments: list[str] = field(default_factory=list)  # the kept snapshots that keep only their own log
    marked: list[str] = field(default_factory=list)
    marked_bytes: int = 0
    waiting: int = 0  # marked earlier, still within the grace period
    due: list[str] = field(default_factory=list)  # dry run only: would be deleted
    deleted: dict[str, int] = field(default_factory=dict)  # store → objects
    freed_bytes: int = 0
    spared: list[str] = field(default_factory=list)  # marked, but needed again
    locked: dict[str, datetime] = field(default_factory=dict)  # due, but under a retention lock until this time
    waits_for_locked: int = 0  # due, but referenced by a locked manifest
    held: dict[str, list[str]] = field(default_factory=dict)  # store → keys that the store did not delete
    away: dict[str, str] = field(default_factory=dict)  # store → why it was skipped or only partly processed
    repack: RepackReport = field(default_factory=RepackReport)
    files: dict[str, PrunedSet] = field(default_factory=dict)  # by the name of the set
    full: list[str] = field(default_factory=list)  # the stores that are full after the run
    # store → the seconds until a delete frees room there; None if the store does not tell, or never frees it
    frees_after_s: dict[str, float | None] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def explain_what_stays(self, seen: SurveyResult) -> None:
        """Add notes that say why objects are kept, and on which stores nothing is deleted."""
        if seen.verdict.blocked:
            self.notes.append(f"packs and segments are kept: {seen.verdict.blocked}")
        if seen.verdict.held_by_epoch:
            self.notes.append(
                f"{words.size(seen.verdict.held_by_epoch)} of log are kept because the DRaaS server's epoch began "
                "before them: a prune can delete them after the next epoch has begun"
            )
        self.notes += [
            f"{name} does not list all objects ({why}): nothing is deleted there" for name, why in seen.away.items()
        ]
