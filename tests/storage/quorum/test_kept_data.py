"""A store that is emptied during a take-over does not shorten the log, and one faulty store does not block it."""

from dataclasses import replace

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, EpochWriter, create_stored_data, keys_of
from tests.support.storage.wrong_replies import send_wrong_formats
from tests.support.waiting import delay
from threefold.features.failover.switching.switch import set_fence
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum import kept_data
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import Unknown


async def _times_out(*_, **__):
    return Unknown("timed out")


async def _fence(system):
    async def no_surplus(*_):
        return b""

    return await set_fence(system.stores, KEYRING, CLOCK, no_surplus, EntryCache())


@pytest.fixture
async def log():
    """A log whose last confirmed entry is only on S1 and S2, and its end."""
    system = await create_stored_data(epochs=1, snapshots=0)
    leader = await EpochWriter(system.stores).begin()
    await system.write(leader, 300)
    await leader.end()
    confirmed = (await read_extent(system.stores, KEYRING, CLOCK)).end
    system.stores["S3"].objects.pop(keys_of(system.stores, "log/")[-1], None)
    return system, confirmed


@pytest.mark.parametrize("answers_the_check", [True, False])
async def test_an_emptied_store_and_a_silent_one_do_not_shorten_the_log(log, monkeypatch, answers_the_check) -> None:
    (system, confirmed), fence = log, kept_data.fence
    s1, s2, _ = system.stores.values()

    def with_two_faults(*arguments):
        s1.objects.clear()
        monkeypatch.setattr(s2, "read", _times_out)
        monkeypatch.setattr(s2, "create", _times_out)
        result = yield from fence(*arguments)
        monkeypatch.undo()
        if not answers_the_check:
            monkeypatch.setattr(s1, "read", _times_out)
        return result

    monkeypatch.setattr(kept_data, "fence", with_two_faults)
    if answers_the_check:
        with pytest.raises(Unavailable, match="S1 lost its data"):
            await _fence(system)
    assert (await _fence(system)).end == confirmed


async def test_a_store_that_answers_everything_but_the_check_does_not_block_the_take_over(log, monkeypatch) -> None:
    (system, confirmed), fence = log, kept_data.fence
    s1 = system.stores["S1"]
    read, asked = s1.read, []

    async def without_format(key, **options):
        return Unknown("503") if key == FORMAT else await read(key, **options)

    def recorded(scope, *arguments):
        asked.append(scope.stores)
        monkeypatch.setattr(s1, "read", without_format)
        return fence(scope, *arguments)

    monkeypatch.setattr(kept_data, "fence", recorded)
    assert (await _fence(system)).end == confirmed
    assert asked == [("S1", "S2", "S3"), ("S2", "S3")]


async def test_an_emptied_store_is_not_called_silent(log, monkeypatch) -> None:
    system, _ = log
    system.stores["S1"].objects.clear()
    for name in ("S2", "S3"):
        monkeypatch.setattr(system.stores[name], "read", _times_out)
    with pytest.raises(Unavailable, match="no store answers with the log"):
        await read_extent(system.stores, KEYRING, CLOCK)


async def test_one_damaged_reply_does_not_count_as_lost_data(log) -> None:
    system, _ = log
    formats = {name: Format.decode(store.objects[FORMAT]) for name, store in system.stores.items()}
    incarnations = {name: each.incarnation for name, each in formats.items()}
    send_wrong_formats(system.stores["S3"], [replace(formats["S3"], incarnation="changed").encode()])
    assert await kept_data.stores_with_their_data(system.stores, incarnations) == {"S1", "S2", "S3"}


@pytest.mark.usefixtures("virtual_time")
async def test_a_slow_store_that_was_filled_again_is_noticed() -> None:
    class Slow(MemoryStore):
        async def read(self, key, **options):
            await delay(0.6)
            return await super().read(key, **options)

    stores = {"S1": MemoryStore("S1"), "S2": MemoryStore("S2"), "S3": Slow("S3")}
    for store in stores.values():
        store.objects[FORMAT] = Format(7, KEYRING.key_id, "now").encode()
    with pytest.raises(Unavailable, match="S3 lost its data"):
        await kept_data.stores_with_their_data(stores, {"S1": "now", "S2": "now", "S3": "before"})


async def test_a_doubtful_reply_and_a_failed_read_refuse_the_take_over_without_claiming_a_loss(log) -> None:
    system, _ = log
    formats = {name: Format.decode(store.objects[FORMAT]) for name, store in system.stores.items()}
    incarnations = {name: each.incarnation for name, each in formats.items()}
    changed = replace(formats["S3"], incarnation="changed").encode()
    send_wrong_formats(system.stores["S3"], [changed, Unknown("timed out")])
    with pytest.raises(Unavailable, match="unknown whether S3 has kept its data"):
        await kept_data.stores_with_their_data(system.stores, incarnations)
