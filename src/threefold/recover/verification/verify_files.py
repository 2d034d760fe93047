"""The files' part of `threefold verify`.

For each set it reads the newest manifest and the journal after it, and asks each store for the last byte of each object
that they need. ``deep`` verifies every byte of every copy, and that each version's content has a place. A loss names
the files that it affects.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from typing import Final

from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.protect.files.restoring.result import Listing
from threefold.recover.verification.findings import bad_copy, unrestorable
from threefold.recover.verification.verify import VerifiedSet, VerifyReport
from threefold.storage.files import object_keys, objects
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.journal import Slot
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.version import decode
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault.presence import presence_of

_OBJECTS_AT_ONCE: Final = 3
_LOST_REMEDY: Final = "the files agent stores the files that still exist again"
# What can be wrong with one store's copies: the state in the id, its words, and the remedy.
_MISSING: Final = ("missing", "missing or incomplete", "`threefold store scrub` copies them from another store")
_DAMAGED: Final = ("damaged", "damaged", "`threefold store scrub` replaces them from another store")
_UNKNOWN: Final = (
    "unknown",
    "unknown, because the store gives an error or no answer",
    "`threefold check` shows the cause; then verify again",
)


class _RecordingCatalogue(Catalogue):
    """A set's list of files that also remembers which journal entries it was read from, so that they can be checked.

    ``slots`` has the keys of these entries. The last ``entries`` of them follow the manifest.
    """

    def __init__(self, stores: SetStores) -> None:
        super().__init__(stores)
        self.slots: list[str] = []

    def add(self, slot: Slot) -> None:
        """Apply an entry of the journal to the list of files, and remember its key."""
        super().add(slot)
        self.slots.append(object_keys.slot_key(self.stores.name, slot.run, slot.slot))

    def needed(self) -> dict[str, int]:
        """Return the key of each object that a restore of the set needs, with the least size of a complete copy."""
        keys = [key for key in self.slots[len(self.slots) - self.entries :] if key not in self.lost]
        if self.manifest_number:
            keys.append(object_keys.numbered(object_keys.MANIFESTS, self.stores.name, self.manifest_number))
        return dict.fromkeys(keys, 1) | self.objects()


async def verify_set(stores: SetStores, report: VerifyReport, progress: Progress, *, deep: bool) -> None:
    """Check that the stores have all objects of one set of files, and add the result to the report.

    With ``deep``, every copy is also read and authenticated.
    """
    found = VerifiedSet(stores.name)
    where = f"{object_keys.PREFIX}/{stores.name}"
    report.files.append(found)
    progress.step("verify-files", f"{stores.name}: reading the list of files", unit="objects")
    with closing(_RecordingCatalogue(stores)) as catalogue:
        try:
            await catalogue.load()
        except (Damaged, Unavailable) as error:
            remedy = error.hint or "`threefold store scrub` repairs it if a store that is away has a copy"
            report.problems.append(unrestorable("unreadable", where, error.message, remedy))
            if isinstance(error, Damaged):
                report.lost.append(object_keys.prefix(object_keys.MANIFESTS, stores.name))
            return
        if not catalogue.summary.branches:
            found.incomplete = f"the stores have no files of {stores.name} yet"
            return
        for key in catalogue.lost:
            what = "no store has it intact, so changes of files are lost"
            report.problems.append(unrestorable("file-changes-lost", key, what, _LOST_REMEDY))
        found.incomplete = "" if catalogue.lost else catalogue.incomplete(catalogue.moment_at(None))
        needed = catalogue.needed()
        check = _Check(catalogue, found)
        found.objects = len(needed)
        await check.presence(needed)
        if deep:
            await check.content(needed, progress)
        report.lost += [*catalogue.lost, *check.lost]
        for (store, (state, what, remedy)), keys in sorted(check.bad_copies.items()):
            others = f" and {plural(len(keys) - 1, 'other object')} of {stores.name} are" if keys[1:] else " is"
            report.problems.append(bad_copy(state, store, min(keys), f"it{others} {what}", remedy))
        if (deep or check.lost) and (files := await asyncio.to_thread(check.affected_files)).count:
            what = f"no store has the content of a version of {plural(files.count, 'file')}: {files.names()}"
            key = min(check.lost, default=where)
            report.problems.append(unrestorable("file-content-lost", key, what, _LOST_REMEDY))


class _Check:
    """Checks the stores' copies of the objects of one set of files, and collects what is wrong.

    ``bad_copies`` has the affected keys for each store and kind of problem. ``lost`` has, for each lost object, the
    names of its chunks that no store has intact; None means all of them.
    """

    def __init__(self, catalogue: Catalogue, found: VerifiedSet) -> None:
        """Prepare to check the objects that ``catalogue`` refers to. ``found`` receives the set's results."""
        self._catalogue = catalogue
        self._stores = catalogue.stores
        self._found = found
        self._unknown: set[str] = set()  # objects of which a store may have a good copy
        self._reported: set[tuple[str, str]] = set()
        self.bad_copies: dict[tuple[str, tuple[str, str, str]], list[str]] = defaultdict(list)
        self.lost: dict[str, set[bytes] | None] = {}

    async def presence(self, needed: Mapping[str, int]) -> None:
        """Ask each store whether it has the needed objects, and record missing copies and lost objects.

        ``needed`` has the least size of a complete copy for each key.
        """

        async def has(store: ObjectStore, key: str) -> bool | Unknown:
            """Find out whether a store has a long enough copy of an object, by reading its last needed byte."""
            answer = await store.read(key, start=needed[key] - 1, length=1)
            return answer if isinstance(answer, Unknown) else isinstance(answer, bytes) and len(answer) == 1

        for key, where in (await presence_of(self._stores.stores, sorted(needed), has)).items():
            for store in where.absent | where.unknown:
                self._bad_copy(store, key, _MISSING if store in where.absent else _UNKNOWN)
            if not where.on and not where.unknown:
                self.lost[key] = None

    def _bad_copy(self, store: str, key: str, problem: tuple[str, str, str]) -> None:
        """Record that a store's copy of an object is missing, damaged or unknown, once for each copy."""
        if problem is _UNKNOWN:
            self._unknown.add(key)
        if (store, key) not in self._reported:
            self._reported.add((store, key))
            self.bad_copies[store, problem].append(key)

    async def content(self, needed: Collection[str], progress: Progress) -> None:
        """Read and authenticate every store's copy of each needed object, and record what is damaged or lost."""
        text = f"{self._stores.name}: reading every copy of every object"
        progress.step("verify-file-objects", text, total=len(needed), unit="objects")
        waiting = iter(needed)

        async def work() -> None:
            """Check the copies of one object after the other; several such tasks share the objects."""
            for key in waiting:
                await self._check_copies(key)
                progress.advance(1)

        await asyncio.gather(*(work() for _ in range(_OBJECTS_AT_ONCE)))

    async def _check_copies(self, key: str) -> None:
        """Read and authenticate each store's copy of one object.

        If no copy is intact and all stores have answered, the chunks that are lost with it are recorded.
        """
        damaged = []
        intact = False
        for name, store in self._stores.stores.items():
            if key in self._unknown and (name, key) in self._reported:
                continue
            body = await store.read(key)
            if not isinstance(body, bytes):
                self._bad_copy(name, key, _UNKNOWN if isinstance(body, Unknown) else _MISSING)
                continue
            try:
                await asyncio.to_thread(objects.check_object, key, body, self._stores.keyring)
                self._found.bytes_read += len(body)
                intact = True
            except Damaged:
                self._bad_copy(name, key, _DAMAGED)
                damaged.append(body)
        if not intact and key not in self._unknown:
            self.lost[key] = await asyncio.to_thread(self._lost_chunks, key, damaged)

    def _lost_chunks(self, key: str, copies: list[bytes]) -> set[bytes]:
        """Return the names of an object's chunks that none of its damaged ``copies`` has intact.

        Each copy may have other chunks intact.
        """
        catalogue = self._catalogue
        lost = set()
        for index in (index for index, each in enumerate(catalogue.containers) if each.key == key):
            for (name,) in catalogue.table.query("SELECT name FROM chunks WHERE container = ?", index):
                if not any(self._opens(name, body) for body in copies):
                    lost.add(name)
        return lost

    def _opens(self, name: bytes, body: bytes) -> bool:
        """Decide whether the chunk ``name`` is intact in ``body``, a damaged copy of the object that contains it."""
        place = self._catalogue.place(name)
        start = place.base + place.offset
        with suppress(Damaged):
            self._stores.open_chunk(name, place, body[start : start + place.stored])
            return True
        return False

    def affected_files(self) -> Listing:
        """List the files of which at least one version needs a chunk that is lost."""
        files = Listing()
        for _, records in self._catalogue.table.walk():
            versions = list(map(decode, records))
            if any(self._is_lost(name) for each in versions for name in each.chunks):
                files.add(versions[0].path or self._stores.name.encode())
        return files

    def _is_lost(self, name: bytes) -> bool:
        """Decide whether a chunk is lost: no store has it intact, or the list of files has no place for it."""
        try:
            lost = self.lost.get(self._catalogue.place(name).key, set())
        except NotFound:
            return True
        return lost is None or name in lost
