"""The limits of the log's writer. The simulation uses smaller ones. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from threefold.storage.quorum.builder import LARGE_BYTES
from threefold.storage.quorum.line_budget import LineLimits
from threefold.storage.quorum.third_copy import BatchLimits
from threefold.storage.terms import BUNDLE_PERIOD_S


@dataclass(frozen=True, slots=True)
class AppenderLimits:
    """The limits on an appender's memory, requests and retries. Sizes are in bytes, and pauses in seconds."""

    entry_bytes: int = 1024 * 1024  # maximum WAL in one entry; a larger one would delay the small commits behind it
    lag_bytes: int = 32 * 1024 * 1024  # maximum size of the queue for a store that lags
    # Maximum bytes of entries in flight, in total and for each store. A slow line gets fewer (line_budget.py).
    flying_bytes: int = 4 * 1024 * 1024
    large_bytes: int = LARGE_BYTES  # entries of at least this size keep their zstd frame in the segment
    segments_waiting: int = 3  # with this many segments waiting, no entry is cut: this limits memory
    # On a slow line, so many further segments may wait, so that the entries of an import go first. A recovery has to
    # hold the entries of all waiting segments in memory.
    segments_postponed: int = 5
    gathered_bytes: int = 256 * 1024  # so much WAL is worth a write of its own, even if no commit waits for it
    bundle_period_s: float = BUNDLE_PERIOD_S
    backlog: int = 64  # in a longer queue, unsettled entries go first while commits need this store
    retry_first: float = 0.05
    retry_max: float = 2.0
    # Smaller entries are not compressed: that takes longer than sending them. Their segment compresses them together.
    # With a higher limit, they would not fit into a bundle.
    compress_bytes: int = 3584
    batches: BatchLimits = field(default_factory=BatchLimits)
    line: LineLimits = field(default_factory=LineLimits)


LIMITS = AppenderLimits()
# For a machine with little memory, on which every reader of the log also holds the entries of the waiting segments.
SMALL_LIMITS = AppenderLimits(segments_waiting=2, segments_postponed=1)
