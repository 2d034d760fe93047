"""Readers of the journal beside an agent that stores files faster than they read."""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.storage.files import contents, keeping, memory_set, stored_contents, write_files
from tests.support.storage.stored_data import flip_bit, keys_of
from threefold.storage.files import journal_reader, set_keys
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Horizon
from threefold.storage.files.compaction import compact, needed, settled_manifest, unneeded
from threefold.storage.files.journal_reader import WINDOW
from threefold.storage.files.set_stores import SetStores

_MAX_FILES = 400


class Application:
    """Writes files, each with a commit and so with an entry of its own."""

    def __init__(self, stores, folder, agent) -> None:
        self.stores, self._folder, self._agent = stores, folder, agent
        self.files: dict[str, bytes] = {}
        self._turn = asyncio.Lock()

    async def write(self, count: int) -> None:
        async with self._turn:
            for _ in range(count):
                assert len(self.files) < _MAX_FILES, "the reader follows the agent"
                name = f"file-{len(self.files)}"
                write_files(self._folder, {name: name.encode()})
                self.files[name] = name.encode()
                await self._agent.commit()

    def reader(self, request: str, kind: str, meanwhile) -> SetStores:
        """Return the stores of a slow reader: ``meanwhile`` runs before each such request for that kind of object."""
        slow = self.stores.another()
        send = getattr(slow, request)

        async def late(key, *arguments, **options):
            if key.startswith(set_keys.prefix(kind, slow.name)):
                await asyncio.shield(meanwhile())
            return await send(key, *arguments, **options)

        setattr(slow, request, late)
        return slow

    async def prune(self) -> None:
        settled = await settled_manifest(self.stores)
        for store in self.stores.stores.values():
            await store.delete(list(unneeded(self.stores.name, *settled, store.objects)))


@pytest.fixture
async def application(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_reader, "_LONG_RUN", 4)
    stores = memory_set()
    async with keeping(stores, tmp_path) as agent:
        found = Application(stores, tmp_path, agent)
        await found.write(40)
        yield found
        await found.write(0)  # a request that the reader has cancelled may still write


@pytest.mark.parametrize("slow_request", ["copies", "listed"])
async def test_a_slow_reader_ends_with_all_that_was_confirmed_before(application, slow_request):
    confirmed = await needed(application.stores)
    slow = application.reader(slow_request, set_keys.JOURNAL, lambda: application.write(3))
    assert (await needed(slow)).keys() >= confirmed.keys()


async def test_an_outdated_listing_does_not_end_the_journal(application, monkeypatch):
    async def nothing(*_):
        return set()

    monkeypatch.setattr(SetStores, "listed", nothing)
    assert await stored_contents(application.stores) == application.files


async def test_a_damaged_last_entry_of_a_long_run_costs_only_that_entry(application):
    prefix = set_keys.prefix(set_keys.JOURNAL, application.stores.name)
    last = keys_of(application.stores.stores, prefix)[-1]
    for store in application.stores.stores.values():
        store.objects[last] = flip_bit(store.objects[last], 60)  # in the header
    async with open_catalogue(application.stores) as catalogue:
        assert len(catalogue.lost) == 1
        assert len(await contents(catalogue)) >= len(application.files) - 1


async def test_a_slow_prune_ends_and_keeps_the_entries_that_it_has_not_read(application):
    slow = application.reader("copies", set_keys.JOURNAL, lambda: application.write(1))
    assert (await compact(slow, Horizon(1, 10**9, datetime.now(UTC) + timedelta(hours=1)), repack=True)).written
    await application.write(0)
    await application.prune()
    async with open_catalogue(application.stores) as catalogue:
        assert catalogue.entries
        assert await contents(catalogue) == application.files


async def test_a_reader_ends_although_each_attempt_meets_a_newer_manifest(application, monkeypatch):
    monkeypatch.setattr(journal_reader, "_LONG_RUN", _MAX_FILES)
    confirmed = set(application.files)

    async def work() -> None:
        await compact(application.stores.another())
        await application.write(2 * WINDOW)

    async with open_catalogue(application.reader("listed", set_keys.JOURNAL, work)) as catalogue:
        assert (await contents(catalogue)).keys() >= confirmed


async def test_a_new_writer_starts_again_until_it_has_the_newest_manifest(application, monkeypatch):
    monkeypatch.setattr(journal_reader, "_LONG_RUN", _MAX_FILES)
    manifests = []

    async def work() -> None:
        if len(manifests) < 8:
            manifests.append((await compact(application.stores.another())).manifest)
            await application.write(2 * WINDOW)

    with closing(Catalogue(application.reader("listed", set_keys.JOURNAL, work))) as catalogue:
        await catalogue.load(for_writer=True)
        assert catalogue.manifest_number == manifests[-1]
