"""Lets the steps of one recovery share that a store is silent, so that not each of them waits for its time-outs.

A file in the folder has the store's last failure. While that file is fresh, a process begins with that failure as the
store's answer, and asks the store in the background. Its first real answer ends this. The failure is "unknown", like
the time-out that it replaces (invariant 7).
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import ObjectStore, Unknown

_FRESH_S: Final = 120.0
_RETRY_S: Final = 5.0


def mark_silent(folder: Path, failures: Mapping[str, Unknown]) -> None:
    """Record that these stores have just failed to answer."""
    text = json.dumps({name: [each.reason, each.hint] for name, each in failures.items()})
    with suppress(OSError):
        replace_file(folder / local_files.SILENT_STORES, text, mode=READABLE, durable=False)


def still_silent(folder: Path) -> None:
    """Keep the record fresh for the next step, unless a store has answered since."""
    with suppress(OSError):
        os.utime(folder / local_files.SILENT_STORES)


def forget_silent(folder: Path) -> None:
    with suppress(OSError):
        (folder / local_files.SILENT_STORES).unlink()


def silent_stores(folder: Path, clock: Clock) -> dict[str, Unknown]:
    """Return the last failure of each store that a recovery has just found silent."""
    file = folder / local_files.SILENT_STORES
    with suppress(OSError, ValueError, TypeError):
        if 0 <= clock.now().timestamp() - file.stat().st_mtime < _FRESH_S:
            return {name: Unknown(*failure) for name, failure in json.loads(file.read_bytes()).items()}
    return {}


async def use_once_it_answers(store: ObservedStore, client: ObjectStore, folder: Path, clock: Clock) -> None:
    """Give a silent store its real ``client`` as soon as that answers, or when the record would be outdated."""
    deadline = clock.monotonic() + _FRESH_S
    try:
        while clock.monotonic() < deadline:
            if not isinstance(await client.read(FORMAT, length=1), Unknown):
                forget_silent(folder)
                break
            await clock.sleep(_RETRY_S)
    finally:
        await store.use(client)  # also at the end of the process, which then closes it
