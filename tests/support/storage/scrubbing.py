"""Helpers for the tests of scrub and repair: running them, and damaging copies in different ways."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, StoredData, flip_bit
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.health import HealthBook
from threefold.upkeep.scrub.scrub import Scrub, ScrubReport


async def scrub(here: StoredData, *, only: str | None = None, fresh: bool = False, **more: Any) -> ScrubReport:
    work = Scrub(here.stores, KEYRING, CLOCK, HealthBook(NAMES), NoProgress(), **more)
    return await (work.run_pass(fresh=fresh) if only is None else work.repair(only))


DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "removed": lambda _: None,
    "first byte": lambda body: flip_bit(body, 0),
    "middle byte": lambda body: flip_bit(body, len(body) // 2),
    "last byte": lambda body: flip_bit(body, len(body) - 1),
    "cut": lambda body: body[: len(body) // 2],
    "emptied": lambda _: b"",
    "longer": lambda body: body + b"!",
}


def damage(store: MemoryStore, key: str, how: str) -> None:
    body = DAMAGES[how](store.objects[key])
    if body is None:
        del store.objects[key]
    else:
        store.objects[key] = body
