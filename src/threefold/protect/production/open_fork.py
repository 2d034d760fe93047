"""An open fork: two servers were started from the same disk, and no person has said which one is production. Pure.

If production is switched off for its image, the clone lacks no WAL. The server that boots first continues the log, and
the other one becomes a copy. Nothing tells them apart, so the copy notes in the stores where they have parted.
`threefold recover` then asks before it replays beyond that point, and prune keeps the point recoverable.

A clone may be deleted without a word. So the copy renews its note, and a note that is not renewed lapses.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.protect.production.succession import Chain

LAPSES_AFTER: Final = timedelta(days=30)


@dataclass(frozen=True, slots=True)
class OpenFork:
    """The copy has the WAL of ``part`` up to ``lsn``, and no commit that the log has after the time ``parted_at``.

    ``host`` is that of the copy's DRaaS server, which last wrote the note at ``seen_at``. ``copy`` is the random id
    that the copy's folder has for it, or "" without one. The note with the highest ``number`` counts.

    A ``decided`` note says that a person has kept the protected server. That covers all forks up to the part and LSN
    ``decided_to``, which each later note repeats. A copy that is detached leaves its note ``withdrawn``, so that
    another copy can still write one.
    """

    part: int
    lsn: int
    parted_at: datetime
    host: str
    copy: str
    seen_at: datetime
    decided: bool = False
    decided_to: tuple[int, int] = (0, 0)
    withdrawn: bool = False
    number: int = 1

    @property
    def position(self) -> tuple[int, int]:
        """Return the part and the LSN, for comparisons."""
        return self.part, self.lsn

    def is_open(self, chain: Chain, now: datetime) -> bool:
        """Decide whether the fork still needs a person. A succession after it has decided it too."""
        is_settled = any(each.replaces and self.position <= each.log_end for each in chain)
        return not (self.decided or self.withdrawn or is_settled) and now - self.seen_at < LAPSES_AFTER
