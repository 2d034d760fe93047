"""Says how much of a primary's free room a replication slot may take. Pure."""

from typing import Final

MIN_LIMIT_MB: Final = 64
# A slot that is given up frees its WAL only at the end of a checkpoint. Until then, the WAL and the tables grow.
_RESERVE_CHECKPOINTS: Final = 4


def left_for_slot(kept: float, free: float, max_wal_size: float) -> float:
    """Return how many more bytes a slot may take that has ``kept`` bytes now. Negative: it has too many.

    It may take half of the room that there would be without it. On a large disk, it may take all but a reserve.
    """
    return max((free - kept) / 2, free - _RESERVE_CHECKPOINTS * max_wal_size)


def slot_limit(free: int, kept: int = 0) -> str:
    """Choose max_slot_wal_keep_size: half of the ``free`` bytes, and what slots have ``kept``, so they stay valid."""
    megabytes = max(-(-kept // 2**20) + free // 2 // 2**20, MIN_LIMIT_MB)
    return f"{megabytes // 1024}GB" if free >= 20 * 2**30 else f"{megabytes}MB"
