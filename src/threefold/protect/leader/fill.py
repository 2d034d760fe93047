"""Fills a store that was away, or is new: copies the objects that the other two stores list and it lacks.

A listing only says what may be missing. Each object is decrypted and verified before it is copied (invariant 6). Every
object is created once, so a copy never replaces anything. An entry is copied only if it counts: it belongs to an epoch
that is over, or is settled in the current one. Seals are copied only to the other slots.

The files agent writes to the stores on its own, so only a regular pass finds the third copies that it has left out. All
copies leave the uplink to commits (storage/line).

The notice of an upgrade is the one exception: it is a beacon, and a newer one replaces an older one.

`DocumentRule` chooses the copy of a stored document (quorum/document_procedures.py). A copy that only one store holds
may be that of a writer who has lost the name to another. So it is copied only if all sources have answered, and not to
a joining store while the old three stores can still decide the name.

Stray files are recognised among the listed keys, and so is a listing that lacks objects (stores/strays.py).

The application's files have rules of their own: which seals to copy, and how to fence agents. Every object under
``files/`` but a seal is copied from any store. For an entry, that has the effect of a delayed request of its writer. A
seal on one store may share its slot with a confirmed entry on the other two, and a second copy of the seal would hide
that entry. So it is copied if two sources hold a seal, or if all have answered and none has the entry. In the second
case, a joining store gets it with the last pass, when the old stores can confirm no more entries.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Fenced
from threefold.kernel.machine.resources import is_memory_short
from threefold.protect.leader.leader_context import LeaderContext
from threefold.storage.files import set_keys
from threefold.storage.files.journal_writer import fence
from threefold.storage.files.set_objects import is_seal
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.kinds import Care, has_key_form, kind_of, prefixes_with
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.bundles import entries_in
from threefold.storage.quorum.claim import skips_numbers
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.deferred_entries import is_deferred
from threefold.storage.quorum.document_procedures import DocumentCopies
from threefold.storage.quorum.documents import open_document
from threefold.storage.quorum.objects import SEAL_BYTES, Codec, ObjectKind
from threefold.storage.quorum.obsolete_keys import obsolete_keys_on
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.upgrade_notice import copy_notice
from threefold.storage.quorum.validation import EntryFilter, fits_slot
from threefold.storage.stores.confirm import Stored
from threefold.storage.stores.copy_order import create_in_background
from threefold.storage.stores.store import Gone, ObjectStore, Obstructed, Unknown, Unreadable, list_keys, list_pages
from threefold.storage.stores.strays import is_stray, omitted_key
from threefold.storage.vault.delete_intents import read_marks
from threefold.storage.verification import verify_object

JOURNAL = f"{set_keys.PREFIX}/{set_keys.JOURNAL}/"

_SUCCESSION = re.compile(r"documents/successions/\d+")

Sizes = Mapping[str, int]  # one source's listing

_PARALLEL_SMALL = 8  # one at a time would take hours with a distant store
_PARALLEL_LARGE = 2  # for segments and packs, because each copy holds one in memory
_FILLED = prefixes_with(Care.FILL)
# A joining store (store_replacement.py) may get the prefixes in AHEAD at any time. The last pass copies those in LAST.
AHEAD = prefixes_with(Care.JOIN_EARLY)
LAST = prefixes_with(Care.JOIN)


async def slot_copy(
    key: str, source: ObjectStore, sources: Sequence[ObjectStore], keyring: Keyring, *, settled_only: bool
) -> bytes | Gone | Unknown | None:
    """Return the entry or seal that the filled store should get for a slot of the files' journal.

    ``source`` lists the slot. If it holds a seal, the other ``sources`` decide, as the module's docstring explains.
    Returns None if the seal has to wait for the last pass, and Unknown if too few stores answer. Raises Damaged for a
    damaged object.
    """
    body = await source.read(key)
    if not isinstance(body, bytes) or not is_seal(key, body, keyring):
        return body
    others = await asyncio.gather(*(each.read(key) for each in sources if each is not source))
    copies = [each for each in others if isinstance(each, bytes)]
    if any(len(each) == len(body) for each in copies):  # all seals have one size, and entries are longer
        return body
    if copies:
        return copies[0]  # the entry, which the caller verifies
    if len(others) < QUORUM - 1 or any(isinstance(each, Unknown) for each in others):
        return Unknown("a store does not answer")
    return None if settled_only else body


async def fence_sets(staying: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
    """Fence the journal of every set of files, so that the files agents learn of the replacement of a store.

    This ends every run that began before the replacement was announced. An agent checks the membership once for each
    run. So afterwards each confirmed entry and its packs are either on a store that stays already, where the last pass
    finds them, or are written to both of them. Raises Unavailable or Damaged.
    """
    for name in await stored_sets(staying):
        with suppress(Fenced):  # by a run that began after the announcement
            await fence(SetStores(staying, keyring, clock, name))


@dataclass(frozen=True, slots=True)
class DocumentRule:
    """The rule by which a fill chooses among the sources' copies of a document.

    With ``settled_only``, only a copy that two sources hold is chosen. ``leaving`` is the store that is being replaced;
    it is also asked if the sources differ.
    """

    settled_only: bool = False
    leaving: ObjectStore | None = None

    async def copy_of(self, key: str, sources: Sequence[ObjectStore], keyring: Keyring) -> bytes | Unknown | None:
        """Return the copy of a document that the filled store should get, or None if no copy qualifies.

        Returns Unknown instead of None if a source did not answer. A damaged document does not keep a store from
        voting: a scrub reports it. A succession that is only obstructed does, because its absence would decide.
        """
        copies = DocumentCopies(partial(open_document, key, keyring))
        answers = await asyncio.gather(*(each.read(key) for each in sources))
        for store, answer in zip(sources, answers, strict=True):
            copies.add(store.name, answer)
        complete = len(copies.answered) == len(sources)
        one_is_enough = complete and len(sources) >= QUORUM and not self.settled_only
        if self.leaving is not None and len(copies.sealed) > 1:
            copies.add(self.leaving.name, await self.leaving.read(key))
        best = copies.best()
        if best is not None and (len(copies.holders()) >= QUORUM or one_is_enough):
            return copies.sealed[best]
        obstructed = [each for each in answers if isinstance(each, Obstructed)]
        if best is None and obstructed and _SUCCESSION.fullmatch(key):
            return obstructed[0]
        return None if complete else Unknown("a store does not answer")


def stray_claims(listings: Collection[Sizes], counts: EntryFilter) -> set[str]:
    """Return the claims that must not be copied, because a second copy would make the next leader skip epochs.

    Two sources together list every claim. A single one may lack some, so nothing is concluded from it.
    """
    holders: dict[int, list[str]] = {}
    for sizes in listings if len(listings) >= QUORUM else ():
        for key in sizes:
            if key.startswith(f"{object_keys.EPOCHS}/"):
                holders.setdefault(object_keys.last_number(key) or 0, []).append(key)
    return {keys[0] for epoch, keys in holders.items() if skips_numbers(epoch, holders) and not counts(epoch, 0)}


async def strays_among(
    failed: Collection[str], listings: Collection[Sizes], stores: Sequence[ObjectStore], counts: EntryFilter
) -> set[str]:
    """Return the strays among the listed keys of which no source has given an intact copy. No entry is one."""
    strays = set()
    for key in failed:
        sizes = [each[key] for each in listings if key in each]
        is_slot = key.startswith(f"{object_keys.LOG}/") and has_key_form(key)
        if len(sizes) != 1 or (is_slot and counts(*(int(each, 16) for each in key.split("/")[1:]))):
            continue
        # Outside the log, only a seal is needed.
        if (is_slot and sizes[0] != SEAL_BYTES) or await is_stray(stores, key):
            strays.add(key)
    return strays


async def has_omission(target: ObjectStore, prefix: str, listings: Mapping[ObjectStore, Sizes]) -> bool:
    """Find out whether a source's listing lacks an object that it has. It may then lack one that only it has, too.

    That matters only before the target votes: from then on, its "absent" counts.
    """
    listed = {key for sizes in listings.values() for key in sizes}
    unlisted = {source: keys for source, sizes in listings.items() if (keys := listed - sizes.keys())}
    if not unlisted or isinstance(await target.read(object_keys.FORMAT, length=1), bytes):
        return False
    return any([await omitted_key(source, prefix, keys) for source, keys in unlisted.items()])


_ALL_DOCUMENTS = DocumentRule()


@dataclass(frozen=True, slots=True)
class FillResult:
    """The result of one pass that fills a store: how much was copied, and whether the store still lacks objects.

    ``complete`` means that, as far as is known, the store has everything that the others list, except the objects in
    ``damaged``. Those are damaged on every source.
    """

    objects: int
    bytes: int
    complete: bool
    damaged: tuple[str, ...] = ()
    obstructed: tuple[str, ...] = ()  # a source lists them but cannot read them, and no other one has them


async def fill(  # noqa: PLR0913 - options with defaults, given by name
    target: ObjectStore,
    sources: Sequence[ObjectStore],
    keyring: Keyring,
    codec: Codec,
    counts: EntryFilter,
    progress: Callable[[int], None] = lambda _: None,
    *,
    prefixes: Sequence[str] = _FILLED,
    documents: DocumentRule = _ALL_DOCUMENTS,
    first_deferred: str = "",
    postpones: Callable[[str, int], bool] = lambda *_: False,
    pending: Callable[[], set[str]] = set,
    leaving: ObjectStore | None = None,
) -> FillResult:
    """Copy to the store ``target`` the objects under ``prefixes`` that the ``sources`` have and that it lacks.

    ``counts(epoch, slot)`` says whether an entry belongs to the log. ``progress`` is called with the size of each
    copied object. For a joining store, ``first_deferred`` is the key of the slot from which on entries may be left out
    (deferred_entries.py). ``postpones(key, size)`` leaves an object to a later pass (voters.py). ``pending()``
    returns the keys that the log's writer is about to send to the target. ``leaving`` is the store that the target
    replaces, which can show that a key without an intact copy is a stray.
    """
    answering = list(sources)
    pass_ = _Pass(target, keyring, codec, counts, progress, sources=answering, documents=documents)
    # The notice of an upgrade comes first, because its readers count the answer of a store that is still being filled.
    pass_.complete = await copy_notice({each.name: each for each in (target, *sources)}, [target.name], keyring)
    # Objects that were replaced or are being pruned must not be copied back from a store that still has them.
    replaced: set[str] = set()
    if "keys" in prefixes:
        replaced = await obsolete_keys_on([target, *sources], keyring)
    for prefix in prefixes:
        # All sources are listed once, and before the target: a pass must not follow what the leader writes meanwhile.
        listings = await asyncio.gather(*(_list_sizes(source, prefix) for source in answering))
        have = await _needless_keys(target, prefix, [each for each in listings if each is not None], pending())
        if have is None:
            pass_.complete = False
            break
        if first_deferred:
            have |= _deferred([sizes or {} for sizes in listings], first_deferred)
        listed = {source: sizes for source, sizes in zip(answering, listings, strict=True) if sizes is not None}
        have |= stray_claims(listed.values(), counts)
        pass_.complete &= not await has_omission(target, prefix, listed)
        for source, sizes in zip(list(answering), listings, strict=True):
            if sizes is None:
                pass_.complete = False
                answering.remove(source)  # waiting for it again would delay the other sources
                continue
            wanted = {key for key in sizes.keys() - have - replaced if not postpones(key, sizes[key])}
            if wanted and Care.PRUNE in kind_of(prefix).care:
                marks = await read_marks([target, *sources], keyring)
                wanted -= marks.intent_keys()
            have |= await pass_.copy(source, sorted(wanted))
            if pass_.target_fails:
                return FillResult(pass_.objects, pass_.bytes, complete=False)
        voters = [*sources, leaving or target]
        pass_.forget(await strays_among(pass_.damaged | pass_.obstructed, listed.values(), voters, counts))
        if prefix == object_keys.LOG and len(sources) == len(answering) == 1:
            await pass_.unbundle(sources[0], have)
    complete = pass_.complete and not pass_.obstructed
    return FillResult(
        pass_.objects, pass_.bytes, complete, tuple(sorted(pass_.damaged)), tuple(sorted(pass_.obstructed))
    )


async def fill_voter(
    deps: LeaderContext,
    name: str,
    sources: Sequence[ObjectStore],
    codec: Codec,
    counts: EntryFilter,
    *,
    joined: bool,
    postpones: Callable[[str, int], bool],
    pending: Callable[[], set[str]],
) -> FillResult:
    """Fill the store ``name`` from the ``sources`` for the running leader.

    ``joined`` means that the store has replaced another one, and has not been complete since. The replaced store then
    serves as a further source for damaged entries.
    """
    if not joined or deps.named is None:
        done = await fill(deps.stores[name], sources, deps.keyring, codec, counts, postpones=postpones, pending=pending)
        if bundles := [key for key in done.damaged if object_keys.short_bundle_of(key)]:
            problem = "store cannot be filled: its only source has a damaged bundle"
            deps.report(problem, level="error", store=name, key=bundles[0], hint="bring back the third store")
        if done.obstructed:
            problem = "store cannot be filled: no source can read an object"
            deps.report(problem, level="error", store=name, key=done.obstructed[0], hint="threefold check")
        return done
    left = deps.all_stores.get(deps.named.leaving)
    done = await fill_joined(deps.stores[name], sources, left, deps.keyring, codec, counts)
    if done.damaged:
        deps.report("no store has an intact copy for the new store", level="error", store=name, key=done.damaged[0])
    return done


async def fill_joined(
    target: ObjectStore,
    sources: Sequence[ObjectStore],
    left: ObjectStore | None,
    keyring: Keyring,
    codec: Codec,
    counts: EntryFilter,
) -> FillResult:
    """Fill a store that has replaced the store ``left``, which may have the only intact copy of an entry.

    The result is not complete while the target lacks a damaged entry, so that the user keeps the store that left.
    """
    done = await fill(target, sources, keyring, codec, counts, leaving=left)
    damaged = {key for key in done.damaged if key.startswith(f"{object_keys.LOG}/")}
    if damaged and left is not None:
        pass_ = _Pass(target, keyring, codec, counts, lambda _: None, sources=[left])
        damaged -= await pass_.copy(left, sorted(damaged))
    return replace(done, complete=done.complete and not damaged, damaged=tuple(sorted(damaged)))


async def _needless_keys(
    target: ObjectStore, prefix: str, listings: Sequence[Mapping[str, int]], pending: set[str]
) -> set[str] | None:
    """Return the keys that the target needs no copy of, or None if it does not list its objects.

    An entry in one of its short bundles needs none, unless a source lacks it too: a bundle is only a third copy.
    """
    listed = await list_keys(target, prefix)
    if listed is None:
        return None
    needless = listed | pending
    if prefix != object_keys.LOG or all(sizes.keys() <= needless for sizes in listings):
        return needless
    bundles = await list_keys(target, object_keys.BUNDLES)
    if bundles is None:
        return None
    return needless | {key for key in object_keys.bundled_slot_keys(bundles) if all(key in each for each in listings)}


async def _list_sizes(store: ObjectStore, prefix: str) -> dict[str, int] | None:
    """Return the size of each object under ``prefix``, by key, or None if the store does not return all pages."""
    sizes: dict[str, int] = {}
    async for page in list_pages(store, prefix):
        if isinstance(page, Unknown):
            return None
        sizes.update((listed.key, listed.size) for listed in page.objects)
    return sizes


def _deferred(listings: Sequence[Mapping[str, int]], first_key: str) -> set[str]:
    """Return the keys of the newest entries, which a joining store may receive after it has begun to vote.

    ``listings`` has the sizes of each source's objects, and ``first_key`` is the first slot that may be left out.
    """
    keys = {key for sizes in listings for key in sizes}
    return {key for key in keys if is_deferred(key, (sizes.get(key, 0) for sizes in listings), first_key)}


class _Pass:
    """Copies the objects that one store lacks, a few at a time."""

    def __init__(
        self,
        target: ObjectStore,
        keyring: Keyring,
        codec: Codec,
        counts: EntryFilter,
        progress: Callable[[int], None],
        *,
        sources: Sequence[ObjectStore],
        documents: DocumentRule = _ALL_DOCUMENTS,
    ) -> None:
        """Prepare to copy objects from ``sources`` to ``target``.

        ``counts`` decides which log entries may be copied. ``progress`` is called with the size of each copied object.
        """
        self._sources = sources
        self._documents = documents
        self._target = target
        self._keyring = keyring
        self._codec = codec
        self._counts = counts
        self._progress = progress
        self._unbundled: dict[str, bytes] = {}  # the entries of the short bundle that is being copied
        self.objects = 0
        self.bytes = 0
        self.complete = True
        self.damaged: set[str] = set()
        self.obstructed: set[str] = set()  # the keys that a source cannot read, and no other one has supplied
        self.target_fails = False

    def forget(self, keys: set[str]) -> None:
        """Drop the failures of keys that are copied now, or need no copy."""
        self.damaged -= keys
        self.obstructed -= keys

    async def copy(self, source: ObjectStore, wanted: Sequence[str]) -> set[str]:
        """Copy the ``wanted`` objects from ``source``, and return those of their keys that the target has now."""
        there: set[str] = set()

        async def work(left: Iterator[str]) -> None:
            """Copy keys from an iterator that several workers share, until it ends or the target fails."""
            for key in left:
                if self.target_fails:
                    return
                if await self._copy(source, key):
                    there.add(key)

        parallel_large = 1 if is_memory_short() else _PARALLEL_LARGE
        for small, parallel in ((True, _PARALLEL_SMALL), (False, parallel_large)):
            left = iter([key for key in wanted if _is_small(key) is small])
            await asyncio.gather(*(work(left) for _ in range(parallel)))
        return there

    async def unbundle(self, source: ObjectStore, have: set[str]) -> None:
        """Give the target the entries in the short bundles of its only source, except the keys in ``have``.

        A target that was emptied or set back lacks them, and a bundle never counts as one of an entry's two copies.
        """
        keys = await list_keys(source, object_keys.BUNDLES)
        self.complete = self.complete and keys is not None
        scope = Scope((source.name,), self._codec, "")
        for epoch, slots in filter(None, map(object_keys.short_bundle_of, sorted(keys or ()))):
            if all(object_keys.slot_key(epoch, slot) in have for slot in slots):
                continue
            key = object_keys.short_bundle_key(epoch, slots)
            bundle = await source.read(key)
            entries = entries_in(scope, epoch, slots.start, slots, bundle)
            self._unbundled = {object_keys.slot_key(*entry.position): entry.body for entry in entries}
            await self.copy(source, sorted(self._unbundled.keys() - have))
            if isinstance(bundle, bytes) and not entries:
                self.damaged.add(key)
                self.complete = False
            if isinstance(bundle, Unknown) or self.target_fails:
                self.complete = False
                return

    async def _read(self, source: ObjectStore, key: str) -> bytes | Gone | Unknown | None:
        """Read the bytes that the target should get for ``key``. Returns None if no copy may be made.

        For a document, and for a seal in the files' journal, several sources are compared.
        """
        if key.startswith(f"{object_keys.DOCUMENTS}/"):
            return await self._documents.copy_of(key, self._sources, self._keyring)
        if key.startswith(JOURNAL):
            return await slot_copy(key, source, self._sources, self._keyring, settled_only=self._documents.settled_only)
        return self._unbundled.get(key) or await source.read(key)

    async def _copy(self, source: ObjectStore, key: str) -> bool:
        """Read one object, verify it, and create it on the target. Returns whether the target has the key now.

        A failure is recorded in ``complete``, ``damaged``, ``obstructed`` or ``target_fails``.
        """
        try:
            body = await self._read(source, key)
            if not isinstance(body, bytes):
                if isinstance(body, Unreadable):
                    self.obstructed.add(key)
                elif isinstance(body, Unknown):
                    self.complete = False
                return False
            # Decrypting a pack or a segment is slow, so it runs in a thread. Codecs are not thread-safe.
            if not await asyncio.to_thread(_may_be_copied, key, body, self._keyring, self._codec.fork(), self._counts):
                return False
        except Damaged:
            self.damaged.add(key)
            return False
        self.forget({key})
        answer = await create_in_background(self._target, key, body)
        if isinstance(answer, Unknown):
            self.complete = False
            self.target_fails = self.target_fails or not isinstance(answer, Obstructed)
            return False
        if isinstance(answer, Stored):
            self.objects += 1
            self.bytes += len(body)
            self._progress(len(body))
        return True


def _may_be_copied(key: str, body: bytes, keyring: Keyring, codec: Codec, counts: EntryFilter) -> bool:
    """Verify an object, and decide whether it may be copied to a store that lacks its key.

    An entry may be copied only into a slot that belongs to the log, and a seal only into another slot. An object is
    created once, so a wrong copy could not be replaced. Raises Damaged if the object cannot be decrypted, or does not
    match its key.
    """
    found = verify_object(key, body, keyring, codec)
    return found is None or found.header.kind is ObjectKind.SEGMENT or fits_slot(found, counts)


def _is_small(key: str) -> bool:
    """Decide whether many objects like this one may be in memory at the same time."""
    return key.startswith(JOURNAL) or not kind_of(key).is_large
