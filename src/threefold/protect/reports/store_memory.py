"""Remembers on this machine what erased or silent stores cannot tell: that they had a log, and what they keep.

It also has the speed at which `threefold init` has read from them. Each snapshot copies that figure to the stores.

The file is optional: without it, empty stores count as new. A service or a container may be unable to write beside the
settings. So each process writes to the first place that it can, and reads all places.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.installation import state_dir_of_unit
from threefold.kernel.parsing.json_records import Mandatory, from_json, to_json
from threefold.protect.guard.guard_wiring import guard_folder, store_addresses
from threefold.protect.reports.survival import Kept, Survival
from threefold.settings.console_folder import STATE_DIR
from threefold.settings.sections.sections import Settings

_READABLE_BY_ALL: Final = 0o644


@dataclass(frozen=True, slots=True)
class StoreMemory:
    """``epoch`` is one that a leader has begun in these stores, or 0. ``keeping`` has their last answers.

    ``download_rate`` is in bytes a second, from all stores away from the site together. It is 0 if it is unknown.
    """

    epoch: Mandatory[int] = 0
    keeping: Mandatory[tuple[Kept, ...]] = ()
    download_rate: int = 0


def recall(settings: Settings) -> StoreMemory:
    """Read the memory. A file does not count if it cannot be read, or if all stores have other addresses now."""
    epoch = download_rate = 0
    keeping_by_time: dict[int, tuple[Kept, ...]] = {0: ()}
    for file in _files(settings):
        with suppress(OSError, ValueError, LookupError, TypeError):
            record = json.loads(file.read_bytes())
            if not set(record["stores"]).isdisjoint(store_addresses(settings)):
                memory = from_json(StoreMemory, record)
                epoch = max(epoch, memory.epoch)
                download_rate = download_rate or memory.download_rate
                keeping_by_time[file.stat().st_mtime_ns] = memory.keeping
    return StoreMemory(epoch, keeping_by_time[max(keeping_by_time)], download_rate)


def remember(settings: Settings, *, epoch: int = 0, keeping: Sequence[Kept] = (), download_rate: int = 0) -> None:
    """Add the given facts to the memory. A process that can write to no place leaves it as it is."""
    before = recall(settings)
    memory = StoreMemory(epoch or before.epoch, tuple(keeping) or before.keeping, download_rate or before.download_rate)
    text = json.dumps({"stores": store_addresses(settings), **to_json(memory)}, indent=1)
    for file in _files(settings):
        with suppress(OSError):
            replace_file(file, text, mode=_READABLE_BY_ALL, draft_name=f"{file.name}.{os.getpid()}")
            return


def survival_of(settings: Settings, kept: Sequence[Kept]) -> Survival | None:
    """Judge the stores of the settings, without one that is being replaced. Returns None before the first probe."""
    known = {each.store: each for each in kept}
    replaced = {store.replaces for store in settings.store}
    stores = tuple(known.get(each.name, Kept(each.name)) for each in settings.store if each.name not in replaced)
    return Survival(stores, has_locks=bool(settings.locked_stores)) if kept else None


def _files(settings: Settings) -> list[Path]:
    of_unit = state_dir_of_unit()
    of_services = [of_unit] if of_unit else sorted(STATE_DIR.parent.glob(f"{STATE_DIR.name}*"))  # one for each user
    folders = (settings.folder, guard_folder(settings), *of_services)
    return [folder / local_files.store_memory(settings.system.name) for folder in folders]
