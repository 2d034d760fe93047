"""Race conditions: locks on a snapshot that is withdrawn, and a joining store that votes during its verification."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import timedelta

import pytest

from tests.support.storage.joint_membership import _JointMembership
from tests.support.storage.locked_system import LockedSystem, locked_system
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION
from tests.support.storage.stored_data import KEYRING, NAMES, SEGMENT, T0, check_unaffected
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.quorum import object_keys
from threefold.storage.stores.locking import LockingStore
from threefold.storage.stores.store import Gone, Locked, Page, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest, snapshot_key
from threefold.upkeep.prune.prune import Prune


async def _withdrawn_late(system: LockedSystem, primary_behind: timedelta) -> Manifest:
    """A snapshot whose pack is being deleted is published. The DRaaS server renews locks before it is withdrawn."""
    plain = system.data.stores
    old = await system.data.vault().manifest(system.data.snapshots[0].id)
    system.clock.at = T0 + 8 * DAY
    await system.prune()
    system.clock.at = T0 + 10 * DAY
    deleting, resume = asyncio.Event(), asyncio.Event()

    class PausesDeletes(MemoryStore):
        def __init__(self, of: MemoryStore) -> None:
            super().__init__(of.name, system.clock)
            self.objects, self.locks = of.objects, of.locks

        async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
            deleting.set()
            await resume.wait()
            return await super().delete(keys)

    slow = {name: LockingStore(PausesDeletes(store), system.clock, system.period) for name, store in plain.items()}
    running = asyncio.create_task(
        Prune(slow, KEYRING, system.clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT).run()
    )
    await deleting.wait()
    begin = Lsn(len(system.data.wal) - SEGMENT)
    _, draft, bodies = await system.data.drafted(
        at=system.clock.now() - primary_behind, start=begin, stop=Lsn(begin + 200), share=2
    )
    late = Manifest(draft.summary, draft.files, (), [*draft.names, *old.names], [*draft.places, *old.places])
    for key, body in bodies.items():
        for store in system.stores.values():
            await store.create(key, body)
    vault = Vault(system.stores, KEYRING, system.clock)
    await vault.publish(late)
    await system.renew()  # the DRaaS server's hourly pass
    with pytest.raises(Unavailable):
        await check_unaffected(vault, late)
    resume.set()
    await running
    return late


@pytest.mark.parametrize("behind", [timedelta(0), timedelta(hours=2)], ids=["in time", "two hours after its backup"])
async def test_a_manifest_is_not_locked_while_it_may_be_withdrawn(behind: timedelta) -> None:
    """`_SETTLED` is measured from the end of the backup by the primary's clock, and includes uploads and settling."""
    system = await locked_system(DAY)
    late = await _withdrawn_late(system, behind)
    remaining = [name for name in NAMES if snapshot_key(late.summary.id) in system.data.stores[name].objects]
    assert remaining == [], "a lock keeps the withdrawn manifest, which would be the newest and has a lost pack"


async def test_a_former_leader_deletes_no_claim_on_a_store_that_votes_now() -> None:
    """The leader was suspended while it verified, another one completed the replacement, and a read is damaged."""
    system = _JointMembership()
    claim = f"{object_keys.EPOCHS}/{1:08x}"
    key = claim
    joining = system.stores["S4"]
    joining.objects[key] = b"a claim"

    class DamagedReads(MemoryStore):
        async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
            page = await super().list(prefix, after=after, limit=limit)
            if prefix == object_keys.EPOCHS:
                # Another leader filled the store for the last time and admitted it.
                self.objects[object_keys.FORMAT] = system.stores["S1"].objects[object_keys.FORMAT]
            return page

        async def read(self, requested: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            body = await super().read(requested, start=start, length=length)
            return b"damaged" if requested == key else body

    target = DamagedReads("S4")
    target.objects = joining.objects
    system.joining.target = target
    await system.joining._verify()
    assert object_keys.FORMAT in joining.objects
    assert key in joining.objects, "a claim on a voting store was deleted"


async def test_one_damaged_read_deletes_no_claim() -> None:
    system = _JointMembership()
    key = f"{object_keys.EPOCHS}/{1:08x}"

    class DamagedOnce(MemoryStore):
        times = 1

        async def read(self, requested: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            body = await super().read(requested, start=start, length=length)
            if requested == key and self.times:
                self.times -= 1
                return b"damaged"
            return body

    target = DamagedOnce("S4")
    target.objects = system.stores["S4"].objects
    target.objects[key] = b"a claim"
    system.joining.target = target
    assert not await system.joining._verify()
    assert key in target.objects
