"""A prune on stores whose disk is full, or whose quota is used up."""

from __future__ import annotations

import asyncio
import re
import shutil
from contextlib import ExitStack

import pytest

from tests.support.postgres.cluster import small_disk
from tests.support.sites.protect_process import site
from tests.support.storage.changing_database import EAGER, sparse_database
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, check_restorable, history, prune
from tests.support.storage.sftp_servers import openssh
from tests.support.storage.stored_data import KEYRING, NAMES, T0, StoredData
from tests.support.waiting import until
from threefold.health.checks.context import Context
from threefold.health.checks.disks import check_store_room
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.storage.kinds import unknown_keys
from threefold.storage.room import Room
from threefold.storage.stores.reserve import keep_reserves
from threefold.storage.stores.store import CreateResult, Full, Unknown
from threefold.upkeep.prune.full_stores import Rooms, measure_rooms
from threefold.upkeep.prune.prune import Prune


class StoreWithQuota(MemoryStore):
    """A store whose quota is what ``store`` holds now."""

    def __init__(self, store: MemoryStore) -> None:
        super().__init__(store.name)
        self.objects = store.objects
        self.quota = self.used()

    def used(self) -> int:
        return sum(map(len, self.objects.values()))

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Full("full") if self.used() + len(body) > self.quota else await super().create(key, body)

    async def write(self, key: str, body: bytes) -> None | Unknown:
        return Full("full") if self.used() + len(body) > self.quota else await super().write(key, body)


def use_up_room(system: StoredData, names: tuple[str, ...] = NAMES) -> None:
    system.stores.update({name: StoreWithQuota(system.stores[name]) for name in names})


async def test_the_reserve_takes_the_mark_and_the_intent_although_the_log_takes_all_freed_room() -> None:
    system = await history()
    await keep_reserves(system.stores)
    reserve = {key for key in system.stores["S1"].objects if key.startswith("probe/")}
    use_up_room(system)
    assert (await measure_rooms(system.stores, may_write=True)).full() == list(NAMES)
    marked = (await prune(system, T0 + 8 * DAY)).marked
    use_up_room(system)
    assert (await prune(system, T0 + 9 * DAY)).deleted == dict.fromkeys(NAMES, len(marked))
    await check_restorable(system, system.snapshots[-1], copies=3)
    assert reserve <= system.stores["S3"].objects.keys()  # two stores were enough
    system.stores["S1"].quota *= 2
    await keep_reserves(system.stores)
    assert reserve <= system.stores["S1"].objects.keys()
    assert unknown_keys(reserve) == []


async def test_without_an_intent_on_two_stores_nothing_is_deleted_and_the_error_says_what_to_do() -> None:
    system = await history()
    await prune(system, T0 + 8 * DAY)
    use_up_room(system, ("S1", "S2"))
    before = {name: set(store.objects) for name, store in system.stores.items()}
    with pytest.raises(Unavailable, match="no reserve is left on S1, S2") as raised:
        await prune(system, T0 + 9 * DAY)
    assert "raise the quota" in raised.value.hint
    assert all(before[name] <= store.objects.keys() for name, store in system.stores.items())
    system.stores["S1"].quota += 10_000
    assert (await prune(system, T0 + 9 * DAY)).deleted.keys() == set(NAMES)


async def test_a_repack_does_not_use_the_last_room() -> None:
    system = await sparse_database()
    before = set(system.packs())
    rooms = Rooms({"S1": Room(1 << 30, 0), "S2": Room(16 << 20, 0)})
    pruning = Prune(system.stores(), KEYRING, system.clock, NoProgress(), SHORT_RETENTION, repack=EAGER, rooms=rooms)
    assert (await pruning.run()).repack.put_off == "the new packs do not fit on S2"
    assert set(system.packs()) == before


async def test_a_repack_does_not_use_the_reserve_of_a_full_store_that_keeps() -> None:
    system = await sparse_database()
    before = set(system.packs())
    rooms = Rooms({"S2": Room(15 << 20, 0, reserve=1 << 30)}, keeping=frozenset({"S2"}))
    pruning = Prune(system.stores(), KEYRING, system.clock, NoProgress(), SHORT_RETENTION, repack=EAGER, rooms=rooms)
    assert (await pruning.run()).repack.put_off == "the new packs do not fit on S2"
    assert set(system.packs()) == before


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_the_protection_resumes_after_a_prune_of_three_full_stores(restarts: bool) -> None:
    with ExitStack() as disks:
        async with site(start=False) as env:
            env.configure(more='[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\n')
            for store in env.stores.values():
                store.data = disks.enter_context(small_disk(256)) / "data"
                store.min_free = 64 << 20
                store.start()
            await asyncio.gather(*(store.ready() for store in env.stores.values()))
            # The table precedes the log, whose trimmed entries would give room back without a prune.
            noise = "CREATE TABLE noise AS SELECT pg_read_binary_file('/dev/urandom', 0, 10 << 20)"  # needs a repack
            await env.primary.sql(f"SET LOCAL synchronous_commit = local; {noise}")
            for statement in ("VACUUM FREEZE noise", "SELECT pg_switch_wal()", "CHECKPOINT"):
                await env.primary.sql(statement)
            protecting = await env.protect()
            await env.done("snapshot")
            await env.primary.sql("DROP TABLE noise")
            for _ in range(2):
                await env.done("snapshot", "--full")
            for store in env.stores.values():
                room = shutil.disk_usage(store.data).free - store.min_free
                (store.data.parent / "other data").write_bytes(bytes(room + (2 << 20)))

            async def all_are_full() -> bool:
                return (await env.done("prune", "--dry-run"))["full"] == list(NAMES)

            await until(all_are_full, "three full stores")
            commit = asyncio.create_task(env.primary.sql("CREATE TABLE waiting ()"))
            if restarts:
                protecting.kill()
                env.begin_protecting()
            marking = env.run("prune")
            assert await marking.ended() == 0, marking.output
            assert "--no-grace" in marking.output
            assert not commit.done()
            assert (await env.done("prune", "--no-grace"))["deleted"].keys() == set(NAMES)
            await until(commit.done, "the end of the waiting commit")
            await commit
            await env.same_as_primary()
            assert (await env.done("verify"))["restorable"]


@pytest.mark.slow
async def test_a_prune_of_a_full_server_that_keeps_promises_no_room_and_gives_up_nothing_for_it() -> None:
    with small_disk(128) as disk, openssh(keeps=True, folder=disk / "data") as server:
        async with site() as env:
            env.places["S3"] = f'url = "{server.url}/dr"\nhost_key = "{server.host_key}"'
            env.secrets["S3_SECRET"] = str(server.marked("dr/crm").secret_access_key)
            env.configure(more='[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\n')
            of_bucket = 'access_key_id = "env:S3_KEY"\nsecret_access_key'
            env.config.write_text(env.config.read_text().replace(of_bucket, "private_key"))
            await env.protect()
            for _ in range(4):
                await env.done("snapshot", "--full")
            with_room = await env.done("prune")
            (disk / "other data").write_bytes(bytes(shutil.disk_usage(disk).free - (8 << 20)))

            first = await env.done("prune", "--no-grace")
            assert (first["full"], first["frees_after_s"]) == (["S3"], {"S3": 14 * 86400})
            assert first["deleted"]["S3"]
            again = env.run("prune", "--no-grace")
            assert await again.ended() == 0, again.output
            assert f"sudo threefold-sftp free {server.user} --older-than" in " ".join(again.output.split())
            assert "[retention]" not in again.output
            assert (await env.done("prune", "--dry-run"))["kept"].keys() == with_room["kept"].keys()

            async with env.parts() as parts:
                context = Context(parts=parts, primary=lambda: pytest.fail("no primary is needed"), read_fact=None)
                findings = {each.id: each for each in await check_store_room(context)}
            assert re.match(r"it keeps at least [\d.]+ MB of deleted objects", findings["store-room/S3"].remedy)
