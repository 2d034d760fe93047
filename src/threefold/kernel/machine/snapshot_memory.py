"""Divides the memory of a snapshot among the program, its lists of chunks and files, and its buffers. Pure.

The lists grow with the database, and the buffers get what a limit leaves. Without a limit, the buffers have a fixed
size, so that a growing database never makes a snapshot fail. `python -m bench.memory` measures the result.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import Refused
from threefold.kernel.output.words import size

_MB: Final = 10**6
_MIB: Final = 2**20
MIN_LIMIT_BYTES: Final = 120 * _MB
USUAL_BYTES: Final = 125 * _MB  # without a limit, and without the lists
PACKS_IN_FLIGHT: Final = 3

_PROGRAM_BYTES: Final = 80 * _MB  # Python, the libraries and the connections
_BYTES_PER_CHUNK: Final = 850  # at the peak, while the manifest is encoded
_BYTES_PER_FILE: Final = 2200
_MIN_BUFFER_BYTES: Final = 30 * _MB
_CHUNKS_SHARE: Final = 0.35  # of the buffers, at most; the packs get the rest
_BYTES_AT_WORK: Final = 5 * _MIB // 2  # a chunk, its compressed form, and a thread's compressor
_CHUNKS_PER_THREAD: Final = 3


@dataclass(frozen=True, slots=True)
class Buffers:
    """How many chunks may be with the threads at a time, and the size at which a pack has to end."""

    chunks_at_work: int
    pack_bytes: int


def buffers_within(limit: int | None, *, threads: int, chunks: int, files: int) -> Buffers:
    """Choose the buffers of a snapshot that lists so many chunks and files. Raises Refused if ``limit`` is too low."""
    fixed = _PROGRAM_BYTES + chunks * _BYTES_PER_CHUNK + files * _BYTES_PER_FILE
    if limit is not None and limit < fixed + _MIN_BUFFER_BYTES:
        raise _too_low(limit, fixed)
    room = USUAL_BYTES - _PROGRAM_BYTES if limit is None else limit - fixed
    at_work = min(_CHUNKS_PER_THREAD * threads, int(room * _CHUNKS_SHARE / _BYTES_AT_WORK))
    for_each_pack = (room - at_work * _BYTES_AT_WORK) // (PACKS_IN_FLIGHT + 1)  # one more is being filled
    return Buffers(at_work, for_each_pack - _MIB)  # the last chunk of a pack exceeds its size


def _too_low(limit: int, fixed: int) -> Refused:
    """Build the refusal. It proposes room for three times the lists: later snapshots also list the earlier chunks."""
    proposed = USUAL_BYTES + 3 * (fixed - _PROGRAM_BYTES)
    return Refused(
        f"a snapshot of this database needs more memory than the limit of {size(limit)}",
        hint=f'set max_memory = "{math.ceil(proposed / _MB / 10) * 10}MB" in [snapshot], or remove that setting',
    )


USUAL_PACK_BYTES: Final = buffers_within(None, threads=2, chunks=0, files=0).pack_bytes
