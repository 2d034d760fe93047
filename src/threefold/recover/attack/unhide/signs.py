"""Notices that a store hides objects, so that no command reports them as missing, or ends a recovery early in silence.

It needs no master key and a few requests. It looks only at objects that Threefold never deletes or replaces while they
are the newest. The result is a hint: an attacker can avoid these signs, and a store that does not answer shows none.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime
from itertools import takewhile
from typing import Final

from threefold.kernel.crypto.wrapped_keys import describe
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.recover.attack.unhide.version_rules import contents, is_untouched
from threefold.storage.quorum import object_keys
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.bucket_versions import BucketVersions
from threefold.storage.stores.object_version import History
from threefold.storage.vault import manifest

LAST_RUN: Final = "probe/unhidden"  # written by each complete `threefold store unhide`; earlier changes are settled
_TIMEOUT_S: Final = 3.0
_MAX_WRAPPED_BYTES: Final = 2**16
POSITION_BYTES: Final = 32  # of a header (quorum/objects.py), which end with the epoch and the slot


async def hiding_stores(configs: Sequence[StoreConfig]) -> list[str]:
    """Return the names of the stores that show a sign of hidden objects. A failing store shows none."""
    hiding: set[str] = set()
    looks: list[_Look] = []

    async def look_at(config: StoreConfig) -> None:
        """Check one store's lasting objects for signs of hiding."""
        with suppress(ThreefoldError):
            look = _Look(BucketVersions(config, retries=False))
            if await look.at_lasting_objects():
                hiding.add(config.name)
            looks.append(look)

    async def look_at_log(look: _Look) -> None:
        """Check one store's entries after the newest segment of all stores for signs of hiding."""
        with suppress(ThreefoldError):  # a store that lacks the newest segment is trimmed like the others
            if await look.at_entries(max(each.position for each in looks)):
                hiding.add(look.name)

    with suppress(TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            await asyncio.gather(*map(look_at, configs))
    # The leader deletes the format of one store while it fills that store again (protect/leader/log_init.py).
    without_format = [each.name for each in looks if each.hides_format]
    if len(without_format) >= min(QUORUM, len(configs)):
        hiding.update(without_format)
    with suppress(TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            await asyncio.gather(*(look_at_log(each) for each in looks if each.name not in hiding))
    return sorted(hiding)


def position_after(segment: bytes) -> tuple[int, int]:
    """Return the epoch and the slot that follow a segment, from its first bytes. They are not authenticated."""
    return int.from_bytes(segment[16:24]), int.from_bytes(segment[24:POSITION_BYTES])


async def systems_in(config: StoreConfig, *, retries: bool = True, only: str | None = None) -> list[str]:
    """Return the systems below a store's url that have or had a format object or a wrapped key.

    Asking for ``only`` one name needs no right to list the url. Raises ThreefoldError.
    """
    bucket, found = BucketVersions(config, retries=retries), []
    for folder in [f"{only}/"] if only else (await bucket.folder("")).folders:
        wrapped = await bucket.folder(f"{folder}{object_keys.WRAPPED}/")
        if wrapped.histories or await bucket.history(folder + object_keys.FORMAT):
            found.append(folder.rstrip("/"))
    return found


def of_system(config: StoreConfig, system: str) -> StoreConfig:
    """Return the store's configuration with the system's name appended to its url."""
    return replace(config, url=f"{config.url.rstrip('/')}/{system}".rstrip("/"))


def hiding_sentence(stores: Sequence[str]) -> str:
    """Tell the user in one phrase that these stores hide objects."""
    return f"objects on {', '.join(stores)} are hidden behind delete markers or newer versions"


def name_hidden_objects(error: ThreefoldError, stores: Sequence[str], command: str) -> None:
    """Add to an error that objects are hidden. Its hint stays, unless that assumes that the stores are empty."""
    otherwise = f"; otherwise {error.hint}" if error.hint and not isinstance(error, NotFound) else ""
    error.message = f"{hiding_sentence(stores)}; without them: {error.message}"
    error.hint = f"restore them with `{command}`, then run this command again{otherwise}"


@asynccontextmanager
async def naming_hidden_system(configs: Sequence[StoreConfig], system: str) -> AsyncIterator[None]:
    """Add to an error that objects of the system are hidden, if they are. It has no folder yet."""
    try:
        yield
    except ThreefoldError as error:
        if stores := await hiding_stores([each for each in configs if each.as_of is None]):
            name_hidden_objects(error, stores, f"threefold store unhide --name {system}{' --store URL' * len(configs)}")
        raise


class _Look:
    """Searches one store for signs that objects are hidden."""

    def __init__(self, bucket: BucketVersions) -> None:
        self.name = bucket.name
        self.position = (0, 0)  # the epoch and the slot after the newest segment, not authenticated
        self.hides_format = False  # behind a delete marker
        self._bucket = bucket
        self._settled: datetime | None = None
        self._segments: list[History] = []

    async def at_lasting_objects(self) -> bool:
        """Decide whether an object that Threefold leaves in place was deleted or replaced.

        These are the format since its last deletion, the wrapped keys in use, the claims, and the newest snapshot and
        segment. This also sets ``hides_format``, and ``position`` if no earlier sign is found.
        """
        passes = await self._bucket.history(LAST_RUN)
        self._settled = passes[-1].at if passes else None
        formats = await self._bucket.history(object_keys.FORMAT)
        since_deletion = tuple(takewhile(lambda each: not each.is_marker, reversed(formats)))[::-1]
        self.hides_format = not since_deletion and self._changed([formats])
        if self._changed([since_deletion]):
            return True
        if self._changed(await self._wrapped_keys_in_use()):
            return True
        claims = await self._bucket.tree(f"{object_keys.EPOCHS}/")
        if self._changed(claims + (await self._bucket.tree(f"{manifest.PREFIX}/"))[-1:]):
            return True
        self._segments = await self._newest_segments()
        visible = [each for each in self._segments if not each[-1].is_marker]
        for history in visible[-1:]:
            self.position = position_after(await self._bucket.read(contents(history)[-1], length=POSITION_BYTES))
        return self._changed(self._segments[-1:])

    async def at_entries(self, position: tuple[int, int]) -> bool:
        """Decide whether an entry from ``position`` on was deleted or replaced, except by a trim just now."""
        epoch, slot = position
        slots: list[History] = []
        for folder in (await self._bucket.folder(f"{object_keys.LOG}/")).folders:
            if folder >= object_keys.log_prefix(epoch):
                after = object_keys.slot_key(epoch, slot - 1) if folder == f"{object_keys.log_prefix(epoch)}/" else ""
                slots += (await self._bucket.folder(folder, after=after if slot else "")).histories
        return self._changed(slots) and (await self._newest_segments())[-1:] == self._segments[-1:]

    async def _wrapped_keys_in_use(self) -> list[History]:
        """Return the histories of the wrapped keys that no other wrapped key claims to replace."""
        wrapped = await self._bucket.tree(f"{object_keys.WRAPPED}/")
        replaced: set[str] = set()
        for version in (each for history in wrapped for each in contents(history)[:1]):
            with suppress(Damaged):
                replaced.update(describe(await self._bucket.read(version, length=_MAX_WRAPPED_BYTES)).replaces)
        return [each for each in wrapped if each[0].key not in replaced]

    async def _newest_segments(self) -> list[History]:
        """Return the histories of the segments of the newest timeline."""
        timelines = (await self._bucket.folder(f"{object_keys.WAL}/")).folders
        return (await self._bucket.folder(timelines[-1])).histories if timelines else []

    def _changed(self, histories: Sequence[History]) -> bool:
        """Decide whether one of these keys was deleted or replaced since the last complete `store unhide`."""
        touched = [each for each in histories if contents(each) and not is_untouched(each)]
        return any(self._settled is None or each[-1].at > self._settled for each in touched)
