"""Where two histories part, and whether a person chose that."""

from __future__ import annotations

import pytest

from threefold.features.undo.losses.tally import Fork, fork_of_timelines
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import CHOSEN_END, parse_history

END = Lsn(0x900)


def _switch(parent: int, at: int, reason: str = "no recovery target specified", *, chosen: bool = False) -> bytes:
    return (f"{parent}\t0/{at:X}\t{reason}\n" + (f"{CHOSEN_END}\n" if chosen else "")).encode()


@pytest.mark.parametrize(
    ("old", "new", "fork"),
    [
        ((1, b""), (2, _switch(1, 0x500)), Fork(Lsn(0x500))),
        ((1, b""), (2, _switch(1, 0x500, chosen=True)), Fork(Lsn(0x500), deliberate=True)),
        ((1, b""), (2, _switch(1, 0x500, "before 2026-11-22 10:00:00+00")), Fork(Lsn(0x500), deliberate=True)),
        ((1, b""), (2, _switch(1, 0x500, "after LSN 0/4F0")), Fork(Lsn(0x500), deliberate=True)),
        # A promotion before the target.
        *(
            ((1, b""), (2, _switch(1, 0x500, reason)), Fork(Lsn(0x500)))
            for reason in ("before 2000-01-01 00:00:00+00", "before LSN 0/0", 'at restore point ""')
        ),
        # An earlier choice does not cover a later fork.
        (
            (2, _switch(1, 0x100, chosen=True)),
            (3, _switch(1, 0x100, chosen=True) + _switch(2, 0x500)),
            Fork(Lsn(0x500)),
        ),
        # The old primary returns; two servers were promoted, also at one position.
        ((2, _switch(1, 0x100)), (1, b""), Fork(Lsn(0x100))),
        ((2, _switch(1, 0x100)), (2, _switch(1, 0x200)), Fork(Lsn(0x100))),
        ((2, _switch(1, 0x100)), (3, _switch(1, 0x100)), Fork(Lsn(0x100))),
        ((1, b""), (1, b""), Fork(END, exact=False)),
    ],
)
def test_fork_of_timelines(old: tuple[int, bytes], new: tuple[int, bytes], fork: Fork) -> None:
    assert fork_of_timelines(parse_history(*old), END, *new) == fork
