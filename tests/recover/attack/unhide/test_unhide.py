"""Which version `threefold store unhide` chooses, on a real bucket with versions and locks.

Real writers, trims and prunes run on stores in memory, with small segments. Their requests to one store are then
repeated on the bucket, so that it has the versions and delete markers of a system's life.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, prune
from tests.support.storage.stored_data import (
    KEYRING,
    LOG,
    NAMES,
    SEGMENT,
    T0,
    WRAPPED,
    EpochWriter,
    StoredData,
    initialize_stores,
)
from tests.support.storage.versioned_bucket import (
    ADMINISTRATOR,
    BUCKET,
    KEY,
    KEY_WITHOUT_VERSIONS,
    VersionedBucket,
    versioned_bucket,
)
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import seal_object
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase, WrongOpener, wrap
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.network.http_client import Response
from threefold.kernel.output.progress import NoProgress
from threefold.recover.attack.unhide.key_repair import StoreOutcome
from threefold.recover.attack.unhide.signs import hiding_stores
from threefold.recover.attack.unhide.store_pass import Unhide
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores import bucket_versions
from threefold.storage.stores.lock_proof import probe_lock
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.s3_lock import S3Locks
from threefold.storage.stores.store import CreateResult
from threefold.storage.terms import StoreTerms
from threefold.storage.vault import delete_intents

pytestmark = pytest.mark.usefixtures("quick_passphrases")

FIRST_KEY = object_keys.wrapped_key(KEYRING.key_id)
FORMAT = Format(LOG, KEYRING.key_id, "1", SEGMENT, SEGMENT)
_SYSTEMS = itertools.count()


class RecordingStore(MemoryStore):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.requests: list[tuple[str, bytes | None]] = []

    async def create(self, key: str, body: bytes) -> Any:
        if (answer := await super().create(key, body)) is CreateResult.CREATED:
            self.requests.append((key, body))
        return answer

    async def delete(self, keys: Sequence[str]) -> Any:
        self.requests += [(key, None) for key in keys if key in self.objects]
        return await super().delete(keys)


class System:
    """One system's prefix in the bucket."""

    def __init__(self, bucket: VersionedBucket) -> None:
        self.bucket, self.prefix = bucket, f"crm/system-{next(_SYSTEMS)}"
        self.deleted: set[str] = set()  # the kinds of object that `live` has deleted

    def put(self, key: str, body: bytes, *, locked: bool = False) -> None:
        self.bucket.put(self.prefix, key, body, locked=locked)

    def delete(self, *keys: str) -> None:
        for key in keys:
            self.bucket.delete(self.prefix, key)

    def visible(self) -> dict[str, bytes]:
        return self.bucket.visible(self.prefix)

    def begin(self) -> None:
        self.put(object_keys.FORMAT, FORMAT.encode())
        self.put(FIRST_KEY, WRAPPED, locked=True)

    async def live(self, days: int) -> dict[str, bytes]:
        """Write an epoch and a snapshot for each day, trim and prune. Returns the objects that remain."""
        store = RecordingStore("S1")
        data = StoredData({"S1": store} | {name: MemoryStore(name) for name in NAMES[1:]})
        await initialize_stores(data.stores)
        for day in range(days):
            writer = await EpochWriter(data.stores).begin()
            await data.write(writer, SEGMENT + 1500)
            await writer.trim()
            await writer.end()
            begin = Lsn(day * (SEGMENT + 1500) + 100)
            await data.snapshot(at=T0 + day * DAY, start=begin, stop=Lsn(begin + 200), share=0)
        for day in (days, days + 1):
            await prune(data, T0 + day * DAY)
        for key, body in store.requests:
            self.delete(key) if body is None else self.put(key, body)
        self.deleted = {key.partition("/")[0] for key, body in store.requests if body is None}
        return dict(store.objects)

    async def unhide(
        self,
        secret: Keyring | Opener = KEYRING,
        *,
        key: str = ADMINISTRATOR,
        since: datetime | None = None,
        dry_run: bool = False,
    ) -> StoreOutcome:
        work = Unhide([self.bucket.config(self.prefix, key)], since=since)
        await work.find()
        (outcome,) = await work.run(await work.keyring(lambda: secret), NoProgress(), dry_run=dry_run)
        return outcome

    async def shows_signs(self) -> bool:
        return bool(await hiding_stores([self.bucket.config(self.prefix)]))


@pytest.fixture(scope="module")
def bucket() -> Iterator[VersionedBucket]:
    with versioned_bucket() as made:
        yield made


@pytest.fixture
def system(bucket: VersionedBucket, monkeypatch: pytest.MonkeyPatch) -> System:
    monkeypatch.setattr(object_keys, "SEGMENT_BYTES", SEGMENT)
    monkeypatch.setattr("threefold.recover.attack.unhide.signs._TIMEOUT_S", 60.0)
    return System(bucket)


async def next_second() -> datetime:
    """The store's timestamps are whole seconds."""
    moment = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    await until(lambda: datetime.now(UTC) > moment, "the next second")
    return moment


def slot_object(key: str, kind: ObjectKind = ObjectKind.SEAL, log: int = LOG) -> bytes:
    epoch, slot = (int(part, 16) for part in key.split("/")[1:])
    return Codec(KEYRING, log).encode(Header(kind, epoch, slot, "0" * 32)).body


@pytest.mark.slow
async def test_every_mix_of_markers_and_versions_ends_as_before_the_attack(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket_versions, "PAGE_VERSIONS", 7)
    before = await system.live(days=5)
    assert system.deleted >= {"log", "wal", "packs", "snapshots", "prune"}
    assert not await system.shows_signs()
    assert await system.unhide(dry_run=True) == StoreOutcome("S1"), "nothing that was trimmed or pruned comes back"
    await next_second()
    keys = sorted(before)
    for number, key in enumerate(keys):
        other = before[keys[number - 1]]
        mixes = ([None] * 3, [b"garbage"], [b"", None], [None, other], [before[key], None, other, b"x", None, b"y"])
        for body in mixes[number % len(mixes)]:
            system.delete(key) if body is None else system.put(key, body, locked=True)
    newest_entry = max(key for key in keys if key.startswith("log/"))
    system.put(newest_entry, slot_object(newest_entry))  # authentic, as on a store that a take-over has sealed
    false = ["log/00000005/0000000000ff", "log/00000006/000000000000", "log/x y+%/z", "wal/00000001/00000000ff"]
    false += ["snapshots/20991231T000000Z-00000000", "members/00000001", "prune/x.y-now", "keys/0000000000000000"]
    for key in false:
        system.put(key, before[newest_entry], locked=True)
    assert await system.shows_signs()
    attacked = system.bucket.versions(system.prefix)

    preview = await system.unhide(Passphrase("a passphrase"), dry_run=True)
    assert system.bucket.versions(system.prefix) == attacked
    done = await system.unhide(Passphrase("a passphrase"))
    assert done == preview
    assert (done.error, done.restored, done.hidden) == (None, keys, sorted(false))
    assert system.visible() == before
    restored = system.bucket.versions(system.prefix)
    assert restored > attacked, "no version is removed"
    assert not await system.shows_signs()
    assert await system.unhide() == StoreOutcome("S1")
    assert system.bucket.versions(system.prefix) == restored


@pytest.mark.parametrize("is_hidden", [False, True])
@pytest.mark.parametrize(
    ("key", "right", "wrong"),
    [
        (object_keys.FORMAT, b"{", b"["),
        (object_keys.FORMAT, b'"incarnation": "1"', b'"incarnation": "2"'),
        (object_keys.slot_key(1, 0), b"", b"x"),
        (object_keys.slot_key(1, 0), bytes.fromhex(KEYRING.key_id)[:2], b"xxx"),  # the key's mark, and more
        (object_keys.epoch_key(1), b'"a"', b'"b"'),
    ],
    ids=["invalid format", "other incarnation", "slot", "unknown master key", "claim"],
)
async def test_a_damaged_reply_hides_nothing_and_is_not_written(
    system: System, monkeypatch: pytest.MonkeyPatch, key: str, right: bytes, wrong: bytes, is_hidden: bool
) -> None:
    system.begin()
    system.put(slot := object_keys.slot_key(1, 0), slot_object(slot))
    system.put(claim := object_keys.epoch_key(1), json.dumps({"writer": "a"}).encode())
    before = system.visible()
    if is_hidden:
        system.delete(key)
    elif key == claim:
        system.put(claim, b"false")  # an untouched claim is not read
    attacked = system.visible()
    work = Unhide([system.bucket.config(system.prefix, ADMINISTRATOR)])
    await work.find()
    keyring = await work.keyring(lambda: KEYRING)
    read, replies = bucket_versions.BucketVersions.read, itertools.count()

    async def read_with_damage(bucket: Any, version: Any, **options: Any) -> bytes:
        body = await read(bucket, version, **options)
        is_damaged = version.key == key and next(replies) == (key == slot)  # a slot 0 is first read for its header
        return body.replace(right, wrong, 1) if is_damaged else body

    monkeypatch.setattr(bucket_versions.BucketVersions, "read", read_with_damage)
    (outcome,) = await work.run(keyring, NoProgress(), dry_run=False)
    assert "different replies" in outcome.error.message
    assert system.visible() == attacked
    assert (await system.unhide()).error is None
    assert system.visible() == before


async def test_a_damaged_reply_for_a_wrapped_key_hides_nothing_under_its_master_key(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    system.begin()
    rotated = KEYRING.followed_by(b"n" * 32).activated()
    system.put(
        new_key := object_keys.wrapped_key(rotated.key_id), wrap(rotated, Passphrase("a passphrase"), salt=bytes(16))
    )
    entry = Codec(rotated, LOG).encode(Header(ObjectKind.SEAL, 1, 0, "0" * 32))
    system.put(object_keys.slot_key(1, 0), entry.body)
    before = system.visible()
    read, replies = bucket_versions.BucketVersions.read, itertools.count()

    async def read_with_damage(bucket: Any, version: Any, **options: Any) -> bytes:
        body = await read(bucket, version, **options)
        return b"x" + body[1:] if version.key == new_key and next(replies) == 0 else body

    monkeypatch.setattr(bucket_versions.BucketVersions, "read", read_with_damage)
    outcome = await system.unhide(Passphrase("a passphrase"))
    assert system.visible() == before
    assert "different replies" in outcome.error.message


@pytest.mark.slow
async def test_an_interrupted_run_leaves_no_voting_store_and_no_snapshot_without_its_packs(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = await system.live(days=2)
    system.delete(*before)
    put, written = bucket_versions.BucketVersions.put_on_top, []

    async def put_until_a_pack(bucket: Any, key: str, body: bytes, *, replaces: bool) -> None:
        if key.startswith("packs/"):
            running.cancel()
            await asyncio.Event().wait()
        await put(bucket, key, body, replaces=replaces)
        written.append(key)

    with monkeypatch.context() as patch:
        patch.setattr(bucket_versions.BucketVersions, "put_on_top", put_until_a_pack)
        running = asyncio.create_task(system.unhide())
        await asyncio.wait([running])
    assert written
    assert not [key for key in system.visible() if key.startswith(("format", "snapshots/"))]
    assert (await system.unhide()).restored == sorted(before.keys() - written)
    assert system.visible() == before


@pytest.mark.slow
async def test_the_policies_of_the_manual_pass_the_test_of_locks(system: System) -> None:
    store = open_store(system.bucket.config(system.prefix, KEY))
    try:
        proof = await probe_lock(store, SystemClock())
    finally:
        await store.close()
    assert (proof.locked, proof.hides) == (True, True), proof


@pytest.mark.slow
async def test_a_hidden_last_entry_is_noticed(system: System) -> None:
    before = await system.live(days=1)
    system.delete(last := max(key for key in before if key.startswith("log/")))
    assert await system.shows_signs()
    assert (await system.unhide()).restored == [last]


@pytest.mark.slow
async def test_unreadable_versions_of_an_attacker_block_nothing(system: System) -> None:
    system.begin()
    before, false = system.visible(), [object_keys.slot_key(1, 0), object_keys.segment_key(1, 0)]
    encrypted = {"Bucket": BUCKET, "SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
    for key, body in (before | dict.fromkeys(false, bytes(200))).items():
        system.bucket.s3.put_object(Key=f"{system.prefix}/{key}", Body=body, **encrypted)
    done = await system.unhide()
    assert (done.error, done.hidden, done.unreadable) == (None, false, false)
    assert system.visible() == before
    system.put("wal/a name that the listing changes \x1b", b"garbage")
    system.delete("format")
    assert (await system.unhide()).restored == ["format"]


@pytest.mark.slow
async def test_a_replaced_passphrase_stays_replaced(system: System) -> None:
    system.begin()
    second = object_keys.wrapped_key(KEYRING.key_id, "00000002")
    system.put(second, new := wrap(KEYRING, Passphrase("the new one"), salt=bytes(16), replaces=[FIRST_KEY]))
    assert await system.unhide() == StoreOutcome("S1"), "an interrupted change keeps both"
    system.delete(FIRST_KEY)
    assert not await system.shows_signs()
    assert await system.unhide() == StoreOutcome("S1")
    await next_second()  # a copy counts as the attacker's only if it is newer than the change
    for key in (FIRST_KEY, second, object_keys.wrapped_key(KEYRING.key_id, "00000003")):
        system.put(key, WRAPPED)
    with pytest.raises(WrongOpener):
        await system.unhide(Passphrase("a wrong one"))
    await system.unhide(Passphrase("the new one"))
    assert system.visible() == {"format": FORMAT.encode(), second: new}


@pytest.mark.slow
async def test_a_locked_object_comes_back_although_a_prune_has_named_it(system: System) -> None:
    system.begin()
    keys = [f"documents/settings/{name}" for name in ("pruned", "spared")]
    for key in keys:
        empty_frame = bytes.fromhex("28b52ffd2000010000")
        system.put(key, seal_object(empty_frame, "document", key, KEYRING, bytes(12)), locked=key.endswith("spared"))
    intent = delete_intents.Mark("1", T0, frozenset(keys), sentence="run")
    system.put(intent.key, body := delete_intents.encode(intent, KEYRING, bytes(12)))
    system.delete(*keys, intent.key)
    system.put(intent.key, body)
    done = await system.unhide()
    assert (done.restored, done.hidden) == (keys[1:], [intent.key])


@pytest.mark.slow
async def test_false_claims_are_hidden_or_the_missing_permission_is_named(system: System) -> None:
    system.begin()
    system.put(object_keys.epoch_key(1), claim := json.dumps({"writer": "a"}).encode())
    system.put(object_keys.epoch_key(3), b"damaged, and after a claim that this store has missed")
    system.put(false := object_keys.epoch_key(2**32 - 1), claim)
    system.delete(FIRST_KEY)
    listing = await system.unhide(key=KEY_WITHOUT_VERSIONS)
    assert str(listing.error) == "the access key of S1 lacks the permission s3:ListBucketVersions"
    denied = await system.unhide(key=KEY)
    assert denied.failed == {false: "the access key of S1 lacks the permission s3:DeleteObject"}
    assert denied.restored == [FIRST_KEY]
    assert (await system.unhide(key=ADMINISTRATOR)).hidden == [false]


@pytest.mark.slow
async def test_a_policy_that_permits_only_creates_is_enough(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    """SeaweedFS lacks the condition of the manual's policy, so the client gets AWS's answer from here."""
    send = S3Locks.send

    async def as_aws(client: S3Locks, method: str, key: str, query: str, headers: Any, *more: Any, **named: Any) -> Any:
        if method == "PUT" and "if-none-match" not in headers and "/probe/" not in key:
            return Response(403, b"<Code>AccessDenied</Code>")
        return await send(client, method, key, query, headers, *more, **named)

    monkeypatch.setattr(S3Locks, "send", as_aws)
    system.begin()
    system.put(FIRST_KEY, b"garbage", locked=True)
    assert (await system.unhide(key=KEY)).error is None
    assert system.visible()[FIRST_KEY] == WRAPPED


@pytest.mark.slow
async def test_wrong_and_outdated_keys_hide_nothing(system: System) -> None:
    system.begin()
    newer = KEYRING.followed_by(bytes(32)).activated()
    system.put(object_keys.wrapped_key(newer.newest), wrap(newer, Passphrase("newer"), salt=bytes(16)))
    system.put(
        key := object_keys.slot_key(1, 1), Codec(newer, LOG).encode(Header(ObjectKind.SEAL, 1, 1, "0" * 32)).body
    )
    before = system.visible()
    with pytest.raises(BadInput, match="wrong key file"):
        await system.unhide(Keyring(bytes([1]) * 32))
    assert key in (await system.unhide()).unverified
    assert await system.unhide(Passphrase("newer")) == StoreOutcome("S1")
    assert system.visible() == before


@pytest.mark.slow
async def test_since_chooses_the_newer_of_two_logs_and_restores_waiting_requests(system: System) -> None:
    system.begin()
    slot, done, waiting = object_keys.slot_key(1, 0), "intake/done", "intake/waiting"
    system.put(slot, slot_object(slot))
    system.delete(slot, "format")
    system.put("format", replace(FORMAT, log=LOG + 1).encode())
    system.put(slot, slot_object(slot, log=LOG + 1))
    for key in (done, waiting):
        system.put(key, seal_object(b"request", "intake", key, KEYRING, bytes(12)))
    system.delete(done)
    before, since = system.visible(), await next_second()
    system.delete(*before)
    with pytest.raises(Refused, match="two logs"):
        await system.unhide()
    await system.unhide(since=since)
    assert system.visible() == before


@pytest.mark.slow
async def test_the_short_bundles_of_a_spared_store_come_back(system: System) -> None:
    data = StoredData()
    await initialize_stores(data.stores)
    writer = await EpochWriter(data.stores).begin(terms={"S1": StoreTerms(5.0)})
    await writer.append(bytes(300), size=10)
    writer.appender.dispatcher.bundler.close()
    writer.writer.pump()
    await writer.settled()
    await writer.end()
    before = data.stores["S1"].objects
    assert object_keys.bundled_slot_keys(before)
    for key, body in before.items():
        system.put(key, body)
    await next_second()
    system.delete(*before)
    await system.unhide()
    assert system.visible().items() >= before.items()


@pytest.mark.slow
async def test_a_store_that_is_filled_again_shows_no_sign(system: System) -> None:
    systems = [system, System(system.bucket), System(system.bucket)]
    configs = [replace(each.bucket.config(each.prefix), name=name) for each, name in zip(systems, NAMES, strict=True)]
    for each in systems:
        each.begin()
    system.delete(object_keys.FORMAT)
    assert await hiding_stores(configs) == []
    system.put(object_keys.FORMAT, replace(FORMAT, incarnation="2").encode())
    assert not await system.shows_signs()

    for each in systems[:2]:
        each.delete(object_keys.FORMAT)
    assert await hiding_stores(configs) == ["S1", "S2"]
