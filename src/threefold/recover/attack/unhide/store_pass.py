"""Runs `threefold store unhide`: makes the right version of each key the current one (version_rules.py).

`Unhide` first runs the checks on all stores, which write nothing. A `StorePass` then goes through all keys of a store.

The order of the steps makes an interruption safe. Manifests follow their packs and segments, so that a visible snapshot
is complete. ``format`` is last, and only if nothing has failed: without it, the store's "absent" does not count. A
repeated run finds that the current versions are right, and writes only the rest.

Beacons, the marks of a prune and whole bundles are not restored: readers do without them, and their writers make new
ones. Short bundles are restored, because a store that was spared has its entries only in them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Final

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.recover.attack.unhide import authenticity, version_rules
from threefold.recover.attack.unhide.authenticity import LogIdentity, format_in, header_in, segment_header
from threefold.recover.attack.unhide.key_repair import KeyRepair, StoreOutcome
from threefold.recover.attack.unhide.signs import LAST_RUN
from threefold.recover.attack.unhide.version_rules import Authentic, contents, is_untouched, was_deleted
from threefold.storage.files import set_keys
from threefold.storage.kinds import LASTING_BEACONS, Care, prefixes_with
from threefold.storage.quorum import intake, object_keys
from threefold.storage.quorum.objects import HEADER_BYTES, SEAL_BYTES, ObjectKind, claimed_log
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.bucket_versions import BucketVersions, NoVersions, RequestFailed
from threefold.storage.stores.object_version import History, ObjectVersion
from threefold.storage.vault import delete_intents, manifest, pack

_VERSIONING_TEST: Final = "probe/versioning"
_KEPT_SLOT_ZEROS: Final = 3  # as quorum/trim.py
_PACKS: Final = (f"{pack.PREFIX}/", f"{set_keys.PREFIX}/{set_keys.PACKS}/")
_FILE_MANIFESTS: Final = f"{set_keys.PREFIX}/{set_keys.MANIFESTS}/"
# `StorePass.run` has a step for each of these kinds. All others are restored by `_other_objects`.
_WITH_OWN_STEP: Final = {
    object_keys.WRAPPED,
    manifest.PREFIX,
    object_keys.WAL,
    object_keys.LOG,
    object_keys.EPOCHS,
    intake.PREFIX,
    object_keys.FORMAT,
}
_OTHER_PREFIXES: Final = [each for each in prefixes_with(Care.UNHIDE) if each not in _WITH_OWN_STEP]


class StorePass:
    """Restores the hidden objects of one store. What was deleted or replaced before ``since`` stays so."""

    def __init__(
        self,
        bucket: BucketVersions,
        identity: LogIdentity,
        keyring: Keyring,
        progress: Progress,
        *,
        since: datetime | None,
        dry_run: bool,
    ) -> None:
        self._bucket = bucket
        self._keyring = keyring
        self._since = since
        self._dry_run = dry_run
        lacking = _may_lack_keys(identity, keyring, since)
        self._keys = KeyRepair(bucket, keyring, progress, since=since, dry_run=dry_run, may_lack_keys=lacking)
        self._prunes = version_rules.Prunes()
        self._cover = version_rules.SegmentCover()
        self._needed_packs: set[str] = set()
        self._manifests: dict[History, ObjectVersion] = {}  # with the version to restore
        self._logs: set[int] = set()  # of authentic objects
        self._started = 0  # the highest epoch with an authentic object
        self._slot_zeros = 0
        self._has_doubtful_slot = False  # one that was written or deleted, and has no authentic version

    async def run(self) -> StoreOutcome:
        """Make the right version of every key current. A failure of the store is in the outcome, not raised."""
        outcome = self._keys.outcome
        try:
            await self._require_versions()
            await self._wrapped_keys()
            await self._keys.each(await self._tree(delete_intents.PREFIX), self._mark)
            await self._keys.each(await self._tree(manifest.PREFIX), self._choose_manifest)
            await self._keys.each(await self._tree(object_keys.WAL), self._segment)
            await self._log()
            await self._other_objects()
            await self._claims()
            await self._intakes()
            await self._lasting_beacons()
            if self._keys.is_complete:
                await self._keys.each(self._manifests, self._show_manifest)
            if self._keys.is_complete:
                await self._format()
            if self._keys.is_complete and outcome.error is None and not self._dry_run:
                await self._bucket.put_on_top(LAST_RUN, b"", replaces=True)
        except NoVersions as reason:
            outcome.nothing_to_do = reason.message
        except RequestFailed as error:
            outcome.error = outcome.error or error
        for keys in (outcome.restored, outcome.hidden, outcome.unverified, outcome.unreadable):
            keys.sort()
        if self._has_doubtful_slot and (outcome.restored or outcome.hidden):
            outcome.notes.append(
                "a slot of the log has no authentic version: it is false, or its entry has expired; "
                "compare the end of the log in `threefold list` with the time of the attack"
            )
        return outcome

    async def _require_versions(self) -> None:
        """Stop on a bucket without versioning, where a delete marker or a copy would destroy the object below it."""
        if not self._dry_run and not await self._bucket.keeps_versions(_VERSIONING_TEST):
            raise NoVersions("its bucket keeps no versions, so it has no locks and hides nothing")

    async def _tree(self, prefix: str) -> list[History]:
        """Return the history of each key under ``prefix``, from the version that was current at ``since``."""
        return [version_rules.from_moment(each, self._since) for each in await self._bucket.tree(f"{prefix}/")]

    async def _history(self, key: str) -> History:
        """Return the versions of one key, from the one that was current at ``since``."""
        return version_rules.from_moment(await self._bucket.history(key), self._since)

    # --- objects that Threefold replaces or prunes ---

    async def _wrapped_keys(self) -> None:
        """Restore the authentic wrapped keys that are in use, and hide false and replaced ones."""
        histories = await self._tree(object_keys.WRAPPED)
        found = {each: await self._keys.first_authentic(contents(each)) for each in histories}
        replaced = version_rules.replaced_wrapped_keys([each for each in found.values() if each], self._keyring)

        async def settle(history: History) -> None:
            """Restore or hide one wrapped key, or leave a replaced one that was never touched."""
            right, current = found[history], history[-1]
            if right is not None and current.key not in replaced:
                await self._keys.show(right, history)
            # An interrupted change of the passphrase leaves the old key untouched, and it may be the only known one.
            elif right is None or not is_untouched(history) or current.at > replaced[current.key]:
                await self._keys.hide(history)

        await self._keys.each(histories, settle)

    async def _mark(self, history: History) -> None:
        """Learn from a mark or delete intent what a prune has deleted, and hide it if it is false or was deleted.

        A mark that is back after its deletion would disturb new snapshots.
        """
        if delete_intents.is_barrier(history[0].key):
            return  # it has no content to authenticate, and each prune restores or deletes it
        found = await self._keys.first_authentic(contents(history))
        if found is not None:
            mark = delete_intents.decode(found.version.key, found.body, self._keyring)
            self._prunes.add(history, found.version, mark.keys if mark.sentence else ())
        await (self._keys.hide(history) if found is None or was_deleted(history) else self._keys.show(found, history))

    async def _is_pruned(self, history: History) -> bool:
        """Decide whether a prune, and not an attacker, has deleted this object. In doubt, answer False."""
        deleted = [] if history[0].key in self._needed_packs else self._prunes.deleted_versions(history)
        try:
            return bool(deleted) and not any([await self._bucket.is_locked(each) for each in deleted])
        except RequestFailed:
            return False

    async def _choose_manifest(self, history: History) -> None:
        """Choose the version of a manifest to restore later, and note its packs as needed.

        A pruned manifest stays deleted, and a false one is hidden.
        """
        if await self._is_pruned(history):
            await self._keys.keep_deleted(history)
        elif (found := await self._keys.first_authentic(contents(history))) is None:
            await self._keys.hide(history)
        else:
            name = found.version.key.partition("/")[2]
            self._needed_packs.update(manifest.decode(name, found.body, self._keyring).pack_keys())
            if not is_untouched(history):
                self._manifests[history] = found.version

    async def _show_manifest(self, history: History) -> None:
        """Make the version of a manifest current that `_choose_manifest` has chosen."""
        if (found := await self._keys.first_authentic([self._manifests[history]])) is not None:
            await self._keys.show(found, history)

    async def _other_objects(self) -> None:
        """Restore packs, timelines, documents, files and the other objects that need no rule of their own."""

        async def settle(history: History) -> None:
            """Restore one object, unless a prune has deleted it or it is an untouched pack."""
            if await self._is_pruned(history):
                await self._keys.keep_deleted(history)
            elif not (is_untouched(history) and history[0].key.startswith(_PACKS)):  # no manifest names a false pack
                await self._keys.repair(history)

        for prefix in _OTHER_PREFIXES:
            histories = await self._tree(prefix)
            await self._keys.each((each for each in histories if not each[0].key.startswith(_FILE_MANIFESTS)), settle)
            await self._keys.each((each for each in histories if each[0].key.startswith(_FILE_MANIFESTS)), settle)

    # --- the log ---

    async def _segment(self, history: History) -> None:
        """Repair a segment, and learn how far it reaches. Of an untouched or pruned one, the header is enough."""
        key, start = history[0].key, b""
        pruned = await self._is_pruned(history)
        if pruned or is_untouched(history):
            start = await self._keys.read(contents(history)[0], length=HEADER_BYTES) or b""
        if pruned:
            await self._keys.keep_deleted(history)
        elif segment_header(key, start, self._keyring) is None:
            found = await self._keys.repair(history)
            start = found.body if found else b""
        if (header := segment_header(key, start, self._keyring)) is not None:
            self._cover.add(header)
            self._learn(header.epoch, start)

    async def _log(self) -> None:
        """Restore the slots of each epoch, the newest epoch first, and hide foreign keys under log/."""
        top = await self._bucket.folder(f"{object_keys.LOG}/")
        await self._keys.each(top.histories, self._keys.hide)
        for folder in reversed(top.folders):
            epoch = object_keys.last_number(folder.rstrip("/"))
            if epoch is not None and folder == f"{object_keys.log_prefix(epoch)}/":
                await self._epoch(epoch)
            else:
                await self._keys.each(await self._bucket.tree(folder), self._keys.hide)

    async def _epoch(self, epoch: int) -> None:
        """Repair slot 0 and the slots that no segment covers. The millions of trimmed ones are not even listed."""
        zero = await self._history(object_keys.slot_key(epoch, 0))
        opening = await self._keys.first_authentic(contents(zero))
        header = opening and header_in(opening.body, self._keyring)
        is_entry = header is not None and header.kind is not ObjectKind.SEAL
        covered = header is not None and is_entry and self._cover.covers_epoch_of(header)
        first = max(self._cover.first_slots.get(epoch, 0), 1)
        self._slot_zeros += is_entry
        trimmed = is_entry and self._slot_zeros > _KEPT_SLOT_ZEROS and (covered or first > 1)
        await self._keys.each([zero] if zero else [], partial(self._slot, trimmed=trimmed))
        listed = await self._bucket.folder(
            f"{object_keys.log_prefix(epoch)}/", after=object_keys.slot_key(epoch, first - 1)
        )
        histories = [version_rules.from_moment(each, self._since) for each in listed.histories]
        await self._keys.each(histories, partial(self._slot, trimmed=covered))
        if not covered:
            await self._short_bundles(epoch, first)

    async def _short_bundles(self, epoch: int, first: int) -> None:
        """Repair the short bundles of an epoch from the slot ``first`` on."""

        async def settle(history: History) -> None:
            await self._keys.repair(version_rules.from_moment(history, self._since))

        after = object_keys.short_bundles_from(epoch, first)
        listed = await self._bucket.folder(f"{object_keys.bundle_prefix(epoch)}/", after=after)
        await self._keys.each(listed.histories, settle)

    async def _slot(self, history: History, *, trimmed: bool) -> None:
        """Repair a slot. Where the entries are trimmed, only a seal comes back (invariant 4)."""
        if not trimmed:
            found = await self._keys.repair(history)
            self._has_doubtful_slot |= found is None
        elif found := await self._keys.first_authentic(each for each in contents(history) if each.size == SEAL_BYTES):
            await self._keys.show(found, history)
        else:
            await self._keys.keep_deleted(history)
        if found is not None and (header := header_in(found.body, self._keyring)) is not None:
            self._learn(header.epoch, found.body)

    def _learn(self, epoch: int, start: bytes) -> None:
        """Record the epoch and the log of an authentic object, to judge the claims and the format later.

        ``start`` holds the object's first bytes.
        """
        self._started = max(self._started, epoch)
        self._logs.add(claimed_log(start))

    async def _claims(self) -> None:
        """Restore the claims, and hide those that no writer has made. A reader searches downwards from the highest."""
        claims: dict[int, History] = {}
        false: list[History] = []
        for history in await self._tree(object_keys.EPOCHS):
            key, number = history[0].key, object_keys.last_number(history[0].key) or 0
            late = self._since is not None and history[0].at >= self._since and number > self._started
            if number > 0 and key == object_keys.epoch_key(number) and not late:
                claims[number] = history
            else:
                false.append(history)
        last = version_rules.last_unbroken_claim(claims.keys(), self._started)
        false += [claims.pop(number) for number in list(claims) if number > last + version_rules.MAX_UNUSED_EPOCHS]
        if last > self._started + version_rules.MAX_UNUSED_EPOCHS:
            self._keys.outcome.notes.append(
                f"epochs {self._started + 1} to {last} are claimed but unused, which slows every reader; "
                "if the attacker has claimed them, add --since with a time before the attack"
            )

        async def settle(history: History) -> None:  # a damaged claim counts as a claim, so it is never hidden
            """Restore the right version of a claim that was deleted or replaced."""
            if not is_untouched(history) and (found := await self._keys.first_authentic(contents(history))):
                await self._keys.show(found, history)

        await self._keys.each(claims.values(), settle)
        await self._keys.each(false, self._keys.hide)

    # --- the rest ---

    async def _intakes(self) -> None:
        """Restore the waiting requests to the CRM. Without ``since``, deleted requests stay deleted.

        The CRM deletes a waiting request when it is done. Only the time distinguishes that from an attack.
        """
        histories = await self._tree(intake.PREFIX)

        async def settle(history: History) -> None:
            """Restore one request, unless the CRM itself may have deleted it."""
            in_doubt = self._since is None and was_deleted(history)
            await (self._keys.keep_deleted(history) if in_doubt else self._keys.repair(history))

        await self._keys.each(histories, settle)
        deleted = sum(each[-1].is_marker for each in histories)
        if deleted and self._since is None and self._keys.outcome.restored:
            self._keys.outcome.notes.append(
                f"{plural(deleted, 'object')} of requests to the CRM stay deleted; "
                "if requests were waiting during the attack, add --since with a time before it"
            )

    async def _lasting_beacons(self) -> None:
        """Restore the beacons that hold a state which no process writes again.

        Beacons are overwritten, so the right version is the newest authentic one that repeats no older one.
        """

        async def settle(history: History) -> None:
            """Make the right version of one beacon current, or hide the beacon if none is authentic."""
            first_written: dict[bytes, Authentic] = {}
            for version in contents(history):
                if found := await self._keys.first_authentic([version]):
                    first_written.setdefault(found.body, found)
            newest = next(reversed(first_written.values()), None)
            await (self._keys.hide(history) if newest is None else self._keys.show(newest, history))

        await self._keys.each(filter(None, [await self._history(key) for key in LASTING_BEACONS]), settle)

    async def _format(self) -> None:
        """Restore the oldest format object that names the log. A store that was filled again keeps its incarnation."""
        history = await self._history(object_keys.FORMAT)
        formats = {}
        for version in contents(history):
            found = await self._keys.first_authentic([version])
            if found and (form := format_in(found.body)) and (form.log in self._logs or not self._logs):
                formats[found] = replace(form, incarnation="")
        if not formats:
            await self._keys.each([history] if history else [], self._keys.hide)
            return
        oldest, *_ = formats
        if not any(found.version == history[-1] and form == formats[oldest] for found, form in formats.items()):
            await self._keys.each([history], partial(self._keys.show, oldest))


def _may_lack_keys(identity: LogIdentity, keyring: Keyring, since: datetime | None) -> bool:
    """Decide whether a wrapped key of this system names a newer master key than ``keyring`` has.

    If the time of the attack is known (``since``), only wrapped keys from before it count.
    """
    infos = [wrapped_keys.describe(body) for body, each in identity.wrapped.items() if since is None or each.at < since]
    return any(info.keys[0] == keyring.founding and info.key_id not in keyring.ids for info in infos)


class Unhide:
    """Makes hidden objects visible again on all stores.

    Call `find`, `keyring` and `run` in this order. A store that fails does not stop the others.
    """

    def __init__(self, configs: Sequence[StoreConfig], *, since: datetime | None = None) -> None:
        self._configs = configs
        self._since = since
        self._outcomes = {config.name: StoreOutcome(config.name) for config in configs}
        self._found: dict[BucketVersions, LogIdentity] = {}

    async def find(self) -> None:
        """Read the versions of the format objects and the wrapped keys. Raises BadInput."""

        async def read(config: StoreConfig) -> None:
            """Read one store's identity, or record why the store is skipped."""
            try:
                bucket = BucketVersions(config)
                self._found[bucket] = await authenticity.read_identity(bucket, self._since)
            except NoVersions as reason:
                self._outcomes[config.name].nothing_to_do = reason.message
            except Unavailable as error:
                self._outcomes[config.name].error = error

        await asyncio.gather(*map(read, self._configs))

    async def keyring(self, secret: Callable[[], Keyring | Opener]) -> Keyring | None:
        """Obtain the master keys from ``secret``, and check that they belong to the stores' one log.

        Returns None if no store has versions, so that no keys are needed. Raises ThreefoldError.
        """
        if not self._found:
            return None
        identities = list(self._found.values())
        authenticity.require_log(identities)
        given = secret()
        keyring = given if isinstance(given, Keyring) else await authenticity.open_keyring(identities, given)
        authenticity.require_own_keyring(identities, keyring)
        for bucket, identity in self._found.items():
            await authenticity.require_one_log(bucket, identity, keyring, self._since)
        return keyring

    async def run(self, keyring: Keyring | None, progress: Progress, *, dry_run: bool) -> list[StoreOutcome]:
        """Restore the hidden objects on all stores in parallel. Return the outcomes in the order of the settings."""
        if keyring is not None:
            progress.step("unhide", "verifying the versions of each object", unit="objects")
            passes = [
                StorePass(bucket, identity, keyring, progress, since=self._since, dry_run=dry_run)
                for bucket, identity in self._found.items()
            ]
            self._outcomes |= {each.name: each for each in await asyncio.gather(*(each.run() for each in passes))}
        return list(self._outcomes.values())
