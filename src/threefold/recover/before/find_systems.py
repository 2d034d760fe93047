"""Finds the systems that stores hold under a prefix, for a user who has only the stores' addresses.

A listing is a hint (invariant 2): the result says what was seen, and never that a system does not exist.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.storage.quorum import object_keys
from threefold.storage.stores.open_store import StoreConfig, await_turns, location_of, open_store
from threefold.storage.stores.store import ObjectStore, Page, Unknown, Unmarked

NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_SYSTEM_PARTS: Final = frozenset(
    {"beacons", "bundles", "documents", "epochs", "files", "format", "keys", "log", "packs", "snapshots", "wal"}
)
_MAX_DEPTH: Final = 6
_MAX_LISTINGS: Final = 1000
_PAGE: Final = 100
_TIMEOUT_S: Final = 20.0
_AFTER_ALL: Final = "/~"  # sorts after every key of a system


@dataclass(slots=True)
class SystemSearch:
    """The systems that a search has found in one store.

    ``paths`` are relative to the store's url. ``trouble`` says why there may be more.
    """

    paths: list[str] = field(default_factory=list)
    trouble: Unknown | None = None

    @property
    def names(self) -> list[str]:
        """The systems directly under the url."""
        return [path for path in self.paths if NAME.fullmatch(path)]


async def search_store(config: StoreConfig) -> SystemSearch:
    """Look for the present systems at any depth below the url. Raises BadInput for an invalid address."""
    found = SystemSearch()
    config = replace(config, as_of=None)
    store = open_store(config)
    try:
        await await_turns([config])
        async with asyncio.timeout(_TIMEOUT_S):
            found.trouble = await _scan(store, found.paths)
            if isinstance(found.trouble, Unmarked):
                found.trouble = await _scan_folders(config, found.paths)
    except TimeoutError:
        found.trouble = Unknown(f"{config.name} did not finish its listing in {_TIMEOUT_S:.0f} s")
    finally:
        await store.close()
    return found


async def _scan(store: ObjectStore, paths: list[str]) -> Unknown | None:
    """Read one key of each folder, and skip the rest of it."""
    after = ""
    for _ in range(_MAX_LISTINGS):
        page = await store.list("", after=after, limit=_PAGE)
        if isinstance(page, Unknown):
            return page
        for key in (each.key for each in page.objects):
            if key <= after:
                continue
            path = await _system_of(store, key)
            if isinstance(path, Unknown):
                return path
            if path is not None:
                paths.append(path)
            if path == "":
                return None  # the url is that of a system
            folder = path or "/".join(key.split("/")[:-1][:2])
            after = folder + _AFTER_ALL if path or "/" in folder else key
            after = max(after, key)
        if page.last or not page.objects:
            return None
    return Unknown(f"{store.name} has too many other objects under its prefix")


async def _scan_folders(config: StoreConfig, paths: list[str]) -> Unknown | None:
    """Look at the folders directly below the url of an SFTP store, where each system has its own marker."""
    from threefold.storage.stores.sftp.admin import stores_below  # noqa: PLC0415 - the SSH library loads slowly

    try:
        names = await stores_below(config)
    except Unavailable as error:
        return Unknown(error.message, error.hint)
    if not names:
        return Unknown(f"{config.name} has no store in that folder", "check the path, and that its disk is mounted")
    for name in filter(NAME.fullmatch, names):
        answer = await has_system(config, name)
        if isinstance(answer, Unknown):
            return answer
        if answer:
            paths.append(name)
    return None


async def _system_of(store: ObjectStore, key: str) -> str | Unknown | None:
    """The path of the system to which this object belongs; None for an object of another program."""
    parts = key.split("/")
    for depth, part in enumerate(parts[:_MAX_DEPTH]):
        if part in _SYSTEM_PARTS and (answer := await holds_system(store, "/".join(parts[:depth]))):
            return answer if isinstance(answer, Unknown) else "/".join(parts[:depth])
    return None


async def holds_system(store: ObjectStore, path: str = "") -> bool | Unknown:
    """Whether the path has a log's format object, or a wrapped key, which a retention lock may have kept."""
    root = f"{path}/" if path else ""
    body = await store.read(root + object_keys.FORMAT, length=1)
    if isinstance(body, bytes | Unknown):
        return body if isinstance(body, Unknown) else True
    page = await store.list(root + object_keys.WRAPPED, limit=1)
    if not isinstance(page, Page):
        return page
    return any(re.fullmatch(r"keys/[0-9a-f]{16}(-[^/]*)?", each.key.removeprefix(root)) for each in page.objects)


async def has_system(config: StoreConfig, name: str) -> bool | Unknown:
    """Ask for one system by its name. This needs no right to list the prefix above it."""
    store = open_store(replace(config, url=f"{config.url.rstrip('/')}/{name}"))
    try:
        return await holds_system(store)
    finally:
        await store.close()


async def systems_elsewhere(configs: Sequence[StoreConfig]) -> list[str]:
    """Describe the systems in the whole buckets, for a user who has given a wrong prefix."""
    found: dict[str, None] = {}
    for config in (each for each in configs if each.kind.is_bucket):
        place = location_of(config)
        bucket = f"{place.scheme}://{place.bucket}"
        with suppress(ThreefoldError):
            for path in (await search_store(replace(config, url=bucket))).paths:
                prefix, _, name = path.rpartition("/")
                if NAME.fullmatch(name) and path.isprintable():
                    found[f"{name} under {bucket}/{prefix}".rstrip("/")] = None
    return list(found)


async def systems_below(configs: Sequence[StoreConfig], name: str) -> list[str]:
    """Return the deeper prefixes in the buckets that have a system of this name, as `init --after-attack` makes it."""
    buckets = [each for each in configs if each.kind.is_bucket]
    searches = zip(buckets, await asyncio.gather(*map(search_store, buckets)), strict=True)
    urls = (f"{each.url.rstrip('/')}/{path}" for each, found in searches for path in found.paths if "/" in path)
    return [url.removesuffix(f"/{name}") for url in urls if url.endswith(f"/{name}") and url.isprintable()]


def listed(names: Collection[str], limit: int = 12) -> str:
    shown = sorted(names)[:limit]
    return ", ".join(shown) + (f" and {len(names) - limit} more" if len(names) > limit else "")
