"""Keeps the files that a person or another program has left on a store from counting as objects.

Two rules do that:

- A listing omits each name that no key of its kind can have (kinds.py), such as "log/00000007/README.txt".
- Any other listed key is a *stray* if no copy of it is intact, and two voting stores report it absent. A confirmed
  object is on two stores, so a stray was never confirmed. Ignoring it equals a moment in which its store is away.

The opposite fault is a listing that silently lacks objects (docs/explanation/sftp.md). `omitted_key` looks for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.storage.kinds import is_foreign
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore, Page, Unknown, list_keys

_TIMEOUT_S: Final = 5.0
_MAX_SAMPLES: Final = 32


async def list_own(store: ObjectStore, prefix: str, after: str, limit: int) -> Page | Unknown:
    """List one page without foreign names. It is empty only at the end of the listing."""
    requests = 0
    while isinstance(page := await store.list(prefix, after=after, limit=limit), Page):
        requests += page.requests
        own = tuple(each for each in page.objects if not is_foreign(each.key))
        if own or page.last or not page.objects:
            return Page(own, page.last, requests)
        after = page.objects[-1].key
    return page


async def is_stray(stores: Iterable[ObjectStore], key: str) -> bool:
    """Decide whether a listed key without an intact copy may be ignored. A store that does not answer shows nothing."""

    async def votes_absent(store: ObjectStore) -> bool:
        """Decide whether a store lacks the key, and has the log's ``format`` object, unlike an emptied one."""
        return await store.read(key, length=1) is ABSENT and isinstance(await store.read("format", length=1), bytes)

    by_name = {store.name: store for store in stores}
    if len(by_name) <= QUORUM:  # one of them has listed the key
        return False
    answers = await answers_before_deadline(by_name, votes_absent, _TIMEOUT_S)
    return sum(answers.values()) >= QUORUM


async def omitted_key(store: ObjectStore, prefix: str, unlisted: Iterable[str]) -> str:
    """Return a key that the store delivers but does not list, or "" if a sample of the ``unlisted`` keys has none.

    ``unlisted`` are keys under ``prefix`` that only other stores have listed. An object may have arrived since the
    first listing, so it counts only if a second one lacks it too.
    """
    keys = sorted(unlisted)
    sample = keys[:: len(keys) // _MAX_SAMPLES + 1]
    answers = await asyncio.gather(*(store.read(key, length=1) for key in sample))
    present = {key for key, answer in zip(sample, answers, strict=True) if isinstance(answer, bytes)}
    if not present:
        return ""
    return min(present - (await list_keys(store, prefix) or set()), default="")
