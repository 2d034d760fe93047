"""Repairs the unlogged sequences that PostgreSQL's replay leaves without content.

At the end of a replay, PostgreSQL resets each unlogged relation by copying the file of its *init fork*
(ResetUnloggedRelations in reinit.c). But seq_redo in sequence.c changes a new sequence's init fork only in the shared
buffers. Unless a restartpoint has written it since, the copy is a page of zeros, and nextval and pg_dump fail with "bad
magic number in sequence". Releases that have XLogFlushBufferForRedoIfInit write it at once.

The next checkpoint writes the init fork, so the repair is to copy it again then, before a session reads the sequence.
A recovery makes that checkpoint before its recovery_end_command. A promotion of a standby does not.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from threefold.postgres.wal.layout import PAGE_BYTES

_INIT_FORKS: Final = ("base/*/*_init", "pg_tblspc/*/PG_*/*/*_init")
ZEROS: Final = bytes(PAGE_BYTES)
SEQUENCE_MAGIC: Final = (0x1717).to_bytes(8, "little")  # ends the page of a sequence

# `repair` for a shell in the data folder, where Threefold does not run.
REPAIR_COMMAND: Final = (
    f"for i in {' '.join(_INIT_FORKS)}; do m=${{i%_init}}; "
    f"if [ -s $i ] && cmp -s -n {PAGE_BYTES} $m /dev/zero; then cp $i $m; sync $m; fi; done"
)


def any_unwritten(data_dir: Path) -> bool:
    """Decide whether a promotion of this standby would now leave a sequence without content. Raises OSError."""
    return any(first_page(fork) == ZEROS for fork in init_forks(data_dir))


def repair(data_dir: Path) -> None:
    """Give each sequence without content its initial state. A checkpoint must have followed the replay.

    Raises OSError.
    """
    for fork in init_forks(data_dir):
        sequence = fork.with_name(fork.name.removesuffix("_init"))
        page = first_page(fork)
        if page.endswith(SEQUENCE_MAGIC) and first_page(sequence) == ZEROS:
            with sequence.open("r+b", buffering=0) as file:
                file.write(page)
                os.fsync(file.fileno())


def init_forks(data_dir: Path) -> Iterator[Path]:
    """Yield a file for each unlogged relation, in the folder of its database."""
    for pattern in _INIT_FORKS:
        yield from data_dir.glob(pattern)


def first_page(path: Path) -> bytes:
    """Read the first page of a relation's file; it is empty if the file is gone. Raises OSError."""
    try:
        with path.open("rb") as file:
            return file.read(PAGE_BYTES)
    except FileNotFoundError:  # a running server has dropped it
        return b""
