"""The constants of the log's protocol: the quorum (kernel/majority.py), a writer's window, and repeated reads. Pure."""

from __future__ import annotations

from typing import Final

from threefold.kernel.majority import QUORUM, STORES

__all__ = ["MAX_DAMAGED_READS", "QUORUM", "STORES", "WIDE_WINDOW", "WINDOW"]

# The maximum number of unsettled slots of a writer whose slot 0 declares no other. A take-over that finds an entry
# further above the end of the log reports a contradiction in the log.
WINDOW: Final = 8
# The window that a leader declares.
WIDE_WINDOW: Final = 32
# A reply may have been damaged in transit. So a damaged object is read this many times before it counts as such.
MAX_DAMAGED_READS: Final = 3
