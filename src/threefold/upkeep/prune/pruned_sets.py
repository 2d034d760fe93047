"""Decides for prune and scrub which objects of the application's files are needed, and which versions expire.

Prune handles a set in two steps. A compaction writes a manifest without the versions that are older than every stored
snapshot. The objects that this manifest replaces are then marked and deleted like all others. The horizon includes
snapshots that are only marked: they can be recovered until they are deleted, and a later run may spare them. The
versions between a single moment and the next snapshot expire too.

A replaced object may hold the only other copy of some content. So it counts as unneeded only while the manifest and its
packs are on two stores, asked by key, and are listed by every store with a complete listing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.storage.files import set_keys
from threefold.storage.files.choice import Horizon, RecoveryGap
from threefold.storage.files.compaction import compact, needed, settled_manifest, unneeded
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.presence import has_one, presence_of
from threefold.upkeep.prune.reachability import Sizes


@dataclass(slots=True)
class FileGarbage:
    """The objects of the application's files that prune may delete, and those that it cannot judge now.

    ``undecided`` holds the keys of the sets whose objects cannot be deleted now. ``why`` gives the reason for each set.
    """

    unneeded: set[str] = field(default_factory=set)
    undecided: set[str] = field(default_factory=set)
    why: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PrunedSet:
    """The result of pruning one set of files.

    ``kept`` says which versions stay, and ``expired`` counts the dropped versions. ``moved_bytes`` were copied into new
    packs.
    """

    kept: str
    expired: int = 0
    moved_bytes: int = 0
    compacted: bool = False
    put_off: str = ""


def by_set(keys: Iterable[str]) -> dict[str, list[str]]:
    """Group object keys by the name of their set of files. Keys of a later Threefold version are left out."""
    found: dict[str, list[str]] = {}
    for key in keys:
        if parsed := set_keys.parse(key):
            found.setdefault(parsed.name, []).append(key)
    return found


def horizon_of(snapshots: Collection[Summary]) -> Horizon:
    """Return a moment that no recovery from these snapshots precedes."""
    return Horizon(
        min(line_of(each.part, each.timeline) for each in snapshots),
        min(each.start for each in snapshots),
        min(min(each.started, each.stopped) for each in snapshots),
        tuple(_gaps(snapshots)),
    )


def _gaps(snapshots: Collection[Summary]) -> Iterator[RecoveryGap]:
    """Yield the period after each single moment, up to the start of any later snapshot."""
    ordered = sorted(snapshots, key=lambda each: (each.part, each.stop))
    for count in range(1, len(ordered)):
        earlier = ordered[:count]
        later = ordered[count:]
        last = earlier[-1]
        if all(each.is_single for each in earlier if each.part == last.part):
            yield RecoveryGap(
                line=line_of(last.part, last.timeline),
                after=last.stop,
                since=max(each.stopped for each in earlier),
                before=min(each.start for each in later),
                until=min(min(each.started, each.stopped) for each in later),
                later_lines=frozenset(line_of(each.part, each.timeline) for each in later),
            )


class FileSets:
    """Finds the unneeded objects of all sets of files in the stores, and compacts the sets."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._confirmed: set[str] = set()  # packs that two stores have returned by key

    async def garbage(self, listed: Sizes, listing: Collection[str]) -> FileGarbage:
        """Find the listed objects that the newest manifest of their set has replaced.

        ``listing`` names the stores with a complete listing.
        """
        found = FileGarbage()
        self._confirmed &= listed.keys()
        for name, keys in by_set(listed).items():
            if not any(key.startswith(set_keys.prefix(set_keys.MANIFESTS, name)) for key in keys):
                continue
            try:
                found.unneeded |= await self._unneeded(name, keys, listed, set(listing))
            except (Damaged, Unavailable) as error:
                found.undecided.update(keys)
                found.why[name] = error.message
        return found

    async def _unneeded(self, name: str, keys: Iterable[str], listed: Sizes, listing: set[str]) -> set[str]:
        """Return the keys of one set that its newest manifest replaces, if the replacement is safely stored.

        Raises Unavailable unless the manifest and its packs are on two stores, and every store in ``listing`` lists
        them.
        """
        settled = await settled_manifest(SetStores(self._stores, self._keyring, self._clock, name))
        if settled is None:
            raise Unavailable("their newest manifest is not on two stores yet")
        number, manifest = settled
        packs = {each.key for each in manifest.containers}
        for key in sorted({*packs, set_keys.numbered(set_keys.MANIFESTS, name, number)}):
            if lacking := listing - listed.get(key, {}).keys():
                raise Unavailable(f"{key} is missing on {', '.join(sorted(lacking))}; run `threefold store scrub`")
        asked = [(key,) for key in sorted(packs - self._confirmed)]
        for (key,), presence in (await presence_of(self._stores, asked, has_one, enough=QUORUM)).items():
            if len(presence.on) < QUORUM:
                raise Unavailable(f"{key} is not known to be on two stores")
            self._confirmed.add(key)
        return unneeded(name, number, manifest, keys)

    async def expire(
        self, name: str, horizon: Horizon, still_members: Callable[[], Awaitable[None]], *, repack: bool, dry_run: bool
    ) -> PrunedSet:
        """Compact a set, which drops the versions of files that no recovery from ``horizon`` on needs.

        Raises what ``still_members`` raises, except Unavailable.
        """
        stores = SetStores(self._stores, self._keyring, self._clock, name, still_members=still_members)
        try:
            done = await compact(stores, horizon, repack=repack, dry_run=dry_run)
        except NotFound:
            return PrunedSet("no files are stored yet")
        except (Damaged, Unavailable) as error:
            return PrunedSet("all versions", put_off=error.message)
        kept = f"the versions from {horizon.time:%Y-%m-%d %H:%M} UTC on"
        if horizon.gaps:
            kept = f"the versions from {horizon.gaps[-1].until:%Y-%m-%d %H:%M} UTC on, and those of the older copies"
        return PrunedSet(kept, done.dropped, done.moved_bytes, done.written)


class NeededFiles:
    """Tells a scrub which objects hold needed versions and content of the application's files.

    The keys are read again after ``max_age_s``. ``unreadable`` holds the prefixes of the manifests of sets whose list
    of files is lost. ``notes`` says for each set why it could not be checked.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, max_age_s: float) -> None:
        self.unreadable: set[str] = set()
        self.notes: dict[str, str] = {}
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._max_age_s = max_age_s
        self._cache: dict[str, tuple[float, set[str] | None]] = {}

    async def keys(self) -> list[str]:
        """Return the keys of the needed objects of all sets, including keys that no store lists."""
        try:
            names = await stored_sets(self._stores)
        except Unavailable as error:
            self.notes[""] = f"cannot check that the files are complete: {error.message}"
            return []
        return [key for name in names for key in await self._of(name) or ()]

    async def is_unneeded(self, key: str) -> bool:
        """Decide whether the object's set can do without it. If that is unknown, it counts as needed."""
        parsed = set_keys.parse(key)
        keys = await self._of(parsed.name) if parsed else None
        return keys is not None and key not in keys

    async def _of(self, name: str) -> set[str] | None:
        """Return the keys that the set ``name`` needs, from the cache if it is recent; None if they are unknown."""
        if name not in self._cache or self._clock.monotonic() - self._cache[name][0] > self._max_age_s:
            keys = None
            try:
                keys = await self._read(name)
            except (Damaged, Unavailable) as error:
                self.notes[name] = f"cannot check that the files of {name} are complete: {error.message}"
                if isinstance(error, Damaged):
                    self.unreadable.add(set_keys.prefix(set_keys.MANIFESTS, name))
            self._cache[name] = self._clock.monotonic(), keys
        return self._cache[name][1]

    async def _read(self, name: str) -> set[str]:
        """Read from the stores which keys the set ``name`` needs. Raises Damaged if its manifest is missing."""
        stores = SetStores(self._stores, self._keyring, self._clock, name)
        found = set(await needed(stores))
        if not found and await stores.newest(set_keys.CLAIMS):  # only a set with files is compacted
            raise Damaged("their manifest is missing")
        return found
