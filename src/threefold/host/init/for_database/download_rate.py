"""Measures how fast this machine reads from its stores, for the estimate of a recovery.

An uplink is often much slower than the downlink. So each store gets one small object, and several connections read it
repeatedly, as a recovery reads from all stores in parallel. The first reads are short, so that some complete on any
line. The reading ends after two seconds, or after 48 MB: a provider can charge for them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from threefold.kernel.clock import Clock
from threefold.storage.stores.store import CreateResult, ObjectStore

_OBJECT_BYTES: Final = 512 * 1024
_FIRST_READ_BYTES: Final = 16 * 1024
_READERS_PER_STORE: Final = 4
_MAX_READING_S: Final = 2.0
_MAX_BYTES: Final = 48 * 10**6


@dataclass(slots=True)
class _Reader:
    """One sequence of reads from a store. ``seconds`` ends with the last complete read, like ``read_bytes``."""

    store: ObjectStore
    read_bytes: int = 0
    seconds: float = 0.0


async def measure_download(stores: Sequence[ObjectStore], clock: Clock) -> int:
    """Return the bytes a second that arrive from these stores together, or 0 if no read has completed."""
    key, body = f"probe/{clock.new_id()}/download", os.urandom(_OBJECT_BYTES)
    try:
        answers = await asyncio.gather(*(store.create(key, body) for store in stores))
        holders = [store for store, answer in zip(stores, answers, strict=True) if answer is CreateResult.CREATED]
        readers = [_Reader(store) for store in holders for _ in range(_READERS_PER_STORE)]
        await asyncio.gather(*(each.store.read(key, length=1) for each in readers))  # opens the connections
        with suppress(TimeoutError):
            async with asyncio.timeout(_MAX_READING_S):
                await asyncio.gather(*(_read_repeatedly(each, key, readers, clock) for each in readers))
    finally:
        await asyncio.gather(*(store.delete([key]) for store in stores))
    return round(sum(each.read_bytes / each.seconds for each in readers if each.seconds))


async def _read_repeatedly(reader: _Reader, key: str, readers: Sequence[_Reader], clock: Clock) -> None:
    """Read until all ``readers`` together have enough, or the store fails. Each read is twice as long as the last."""
    began, length = clock.monotonic(), _FIRST_READ_BYTES
    while sum(each.read_bytes for each in readers) < _MAX_BYTES:
        answer = await reader.store.read(key, length=length)
        if not isinstance(answer, bytes) or not answer:
            return
        reader.read_bytes += len(answer)
        reader.seconds = clock.monotonic() - began
        length = min(2 * length, _OBJECT_BYTES)
