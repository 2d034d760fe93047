"""Checks after a take-over that the stores whose answers it used had their data at that time.

An emptied store reports every object as absent, and accepts every seal. Together with a store that never got the last
entry, it would end the log too early. So this check comes between the take-over and the slot 0 that fixes the end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.store_status import classify_stores
from threefold.storage.stores.store import Gone, ObjectStore, Unknown

_ATTEMPTS: Final = 3
_HINT: Final = "it is tried again"


async def check_stores_kept_data(
    stores: Mapping[str, ObjectStore], incarnations: Mapping[str, str], heard: Collection[str]
) -> None:
    """Raise Unavailable unless each store in ``heard`` shows the incarnation that it had before the take-over.

    ``heard`` names the stores that answered the take-over (`Driver.run`). The others had no part in its result, so a
    store that is lost delays nothing here.
    """
    names = sorted(heard)
    answers = await asyncio.gather(*(_read_format(stores[name]) for name in names))
    now = classify_stores(dict(zip(names, answers, strict=True)))
    for name in names:
        member = now.members.get(name)
        if name in now.uninitialised or (member is not None and member.incarnation != incarnations[name]):
            raise Unavailable(f"{name} lost its data while the log was taken over", hint=_HINT)
        if member is None:
            raise Unavailable(f"{name} does not answer whether it has kept its data", hint=_HINT)


async def _read_format(store: ObjectStore) -> bytes | Gone | Unknown:
    """Read a store's ``format`` object, and try again after an error, because giving up costs a whole take-over."""
    answer = await store.read(FORMAT)
    for _ in range(_ATTEMPTS - 1):
        if isinstance(answer, Unknown):
            answer = await store.read(FORMAT)
    return answer
