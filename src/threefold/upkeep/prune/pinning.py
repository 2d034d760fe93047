"""Pins a snapshot under a name, and removes pins (vault/copy_records.py).

A pin and a prune can run at the same time. The pin goes to two stores, *then* the delete intents are read, and then the
snapshot's objects are queried. Prune writes its intent, *then* lists the pins. So either prune finds the pin, or the
pin finds the intent or the missing objects, and is withdrawn (vault/delete_intents.py has the argument). The versions
of files stay for as long as the snapshot's manifest does (pruned_sets.py).

Two pins with one name meet in the same way: each is written before the others are listed.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.features import Feature, FeatureGate, allow_all
from threefold.kernel.majority import QUORUM
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.protect.snapshot.needed_log import segments_between
from threefold.recover.plan.replay_plan import why_unusable
from threefold.storage.quorum.recovery_reader import Extent, read_extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.copy_records import CopyRecords, Pin
from threefold.storage.vault.delete_intents import Marks, barrier_key, read_marks
from threefold.storage.vault.manifest import Manifest, Summary, snapshot_key
from threefold.storage.vault.presence import has_one, presence_of
from threefold.storage.vault.revisions import original
from threefold.storage.vault.stored_copy_records import read_copy_records, sealed_record
from threefold.upkeep.prune.full_stores import announce
from threefold.upkeep.prune.mark_times import MarkTimes

_NAME: Final = re.compile(r"\w[\w.-]{0,62}")
_BARRIER: Final = b"A snapshot is pinned. If you delete this object, the prune of an earlier Threefold can delete it.\n"
_OTHER_SNAPSHOT: Final = "choose another snapshot from `threefold list`"


class Pinning:
    """Adds and removes the pins of one system."""

    def __init__(self, vault: Vault, gate: FeatureGate = allow_all) -> None:
        self._vault = vault
        self._gate = gate

    async def check(self, name: str, snapshot: str = "") -> None:
        """Check that a snapshot, or a new one, can get this name. Raises BadInput, Refused or Unavailable."""
        if not _NAME.fullmatch(name):
            raise BadInput(
                f"invalid name of a pin: {name!r}",
                hint="use up to 63 letters, digits, dots, hyphens and underscores, such as before-upgrade",
            )
        await self._require_free(self._vault.stores, name, original(snapshot))
        if reason := await self._gate(Feature.OLD_COPIES):
            raise Refused(
                f"cannot pin a snapshot: {reason}",
                hint="upgrade Threefold first: `threefold upgrade check` lists the steps",
            )

    async def pin(self, name: str, snapshot: str) -> Summary:
        """Pin a stored snapshot, and return it.

        Raises BadInput or Refused without a pin. After Unavailable the pin may exist, and the call can be repeated.
        """
        await self.check(name, snapshot)
        manifest, extent = await self._usable(snapshot)
        voters = self._voters(extent)
        pin = Pin(MarkTimes(self._vault.clock, "").new_id(), name, original(snapshot))
        try:
            await self._write(voters, pin.key, name)
            await announce(voters, barrier_key(pin.id), _BARRIER)
            await self._require_free(voters, name, pin.snapshot)
            await self._require_whole(voters, manifest, extent)
        except Refused:
            await self._remove(voters, pin)
            raise
        except Unavailable as error:
            again = f"threefold snapshot --pin {name} --existing {pin.snapshot}"
            raise Unavailable(f"the pin is not confirmed: {error.message}", hint=f"try again: {again}") from error
        return manifest.summary

    async def unpin(self, name: str) -> str:
        """Remove a pin, and return the id of its snapshot. Raises BadInput or Unavailable."""
        vault = self._vault
        voters = self._voters(await read_extent(vault.stores, vault.keyring, vault.clock, hurried=True))
        records = await read_copy_records(voters, vault.keyring)
        records.require_complete()
        # An interrupted command may have left a removal on one store only.
        unfinished = [each for each in records.removed if each.name == name]
        pins = replace(records, pins=(*unfinished, *records.pins)).named(name)
        for pin in pins:
            await self._remove(voters, pin)
        return pins[-1].snapshot

    def _voters(self, extent: Extent) -> dict[str, ObjectStore]:
        """Return the stores that have the log. An emptied store does not count."""
        return {name: self._vault.stores[name] for name in extent.stores}

    async def _usable(self, snapshot: str) -> tuple[Manifest, Extent]:
        """Return the newest manifest of a snapshot and its part of the log, if it can be recovered."""
        vault = self._vault
        found = [each for each in (await vault.catalogue()).summaries if original(each.id) == original(snapshot)]
        if not found:
            raise BadInput(f"snapshot {snapshot} not found", hint="`threefold list` shows the snapshots")
        extent = await read_extent(vault.stores, vault.keyring, vault.clock, hurried=True, part=found[0].part)
        damaged = (await read_integrity(vault.stores, vault.keyring)).of(DATABASE).snapshots
        if why := why_unusable(found[0], extent) or damaged.get(original(snapshot)):
            raise Refused(f"snapshot {snapshot} is not usable: {why}", hint=_OTHER_SNAPSHOT)
        return await vault.any_revision(found[0].id), extent

    async def _require_free(self, stores: Mapping[str, ObjectStore], name: str, snapshot: str) -> None:
        """Raise Refused if another snapshot has this name, and Unavailable if that is unknown."""
        records = await read_copy_records(stores, self._vault.keyring)
        records.require_complete()
        for each in records.pins:
            if each.name == name and each.snapshot != snapshot:
                raise Refused(
                    f"snapshot {each.snapshot} is already pinned as {name}",
                    hint=f"choose another name, or remove that pin: threefold snapshot --unpin {name}",
                )

    async def _require_whole(self, voters: Mapping[str, ObjectStore], manifest: Manifest, extent: Extent) -> None:
        """Raise Refused if a prune takes objects of the snapshot, and Unavailable unless all are on two stores."""
        summary = manifest.summary
        name = original(summary.id)
        needed = segments_between(extent, summary.wal_begin, summary.stop)
        needed += [(key,) for key in (snapshot_key(summary.id), *manifest.pack_keys())]
        marks = await read_marks(voters, self._vault.keyring)
        if not marks.intent_keys().isdisjoint(key for keys in needed for key in keys):
            raise Refused(f"cannot pin snapshot {name}: a prune is deleting it", hint=_OTHER_SNAPSHOT)
        if len(marks.listed) < QUORUM or marks.intent_unanswered or marks.unreadable_intent:
            raise Unavailable("it is unknown whether a prune is deleting the snapshot")
        for keys, presence in (await presence_of(self._vault.stores, needed, has_one, enough=QUORUM)).items():
            if len(presence.absent) >= QUORUM:
                raise Refused(
                    f"cannot pin snapshot {name}: {keys[0]} is missing on {', '.join(sorted(presence.absent))}",
                    hint=f"run `threefold store scrub`, or {_OTHER_SNAPSHOT}",
                )
            if len(presence.on) < QUORUM:
                raise Unavailable(f"{keys[0]} is not known to be on two stores")

    async def _remove(self, voters: Mapping[str, ObjectStore], pin: Pin) -> None:
        """Record the end of a pin on two stores, and then delete its barrier."""
        await self._write(voters, pin.removal_key, pin.name)
        await asyncio.gather(*(store.delete([barrier_key(pin.id)]) for store in voters.values()))

    async def _write(self, voters: Mapping[str, ObjectStore], key: str, name: str) -> None:
        """Write a record to two stores. One that a store has already is passed on with the same bytes."""
        copies = await asyncio.gather(*(store.read(key) for store in voters.values()))
        new = sealed_record(key, {"name": name}, self._vault.keyring, self._vault.clock)
        await announce(voters, key, next((each for each in copies if isinstance(each, bytes)), new))


async def keep_barriers(stores: Mapping[str, ObjectStore], marks: Marks, records: CopyRecords) -> None:
    """Give each store the barriers of all pins, and delete other barriers. Filling and scrub do not copy them.

    ``marks`` must have been read before ``records``. A pin is written before its barrier, so a new one is then known.
    """
    wanted = {barrier_key(pin.id) for pin in records.pins}
    for store in (each for each in stores.values() if each.name in marks.listed):
        present = {key for key, holders in marks.barriers.items() if store.name in holders}
        for key in sorted(wanted - present):
            await store.create(key, _BARRIER)
        if present - wanted:
            await store.delete(sorted(present - wanted))
