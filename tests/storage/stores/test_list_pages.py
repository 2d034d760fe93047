"""A listing of several pages: a missing page makes it incomplete, and never ends it."""

from __future__ import annotations

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.list_procedure import list_on_stores
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.store import Page, Unknown, list_keys, list_pages

KEYS = {f"packs/{number}" for number in range(7)}


class _PagesOfThree(MemoryStore):
    """``fails_after``: the store does not return the page that follows this key."""

    def __init__(self, name: str = "S1", *, fails_after: str | None = None) -> None:
        super().__init__(name)
        self.objects |= dict.fromkeys([*KEYS, "packs-of-others/1"], b"x")
        self._fails_after = fails_after

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        if after == self._fails_after:
            return Unknown("silent")
        return await super().list(prefix, after=after, limit=min(limit, 3))


async def test_all_pages_are_listed() -> None:
    assert await list_keys(_PagesOfThree(), "packs") == KEYS
    pages = [page async for page in list_pages(_PagesOfThree(), "packs", after="packs/2")]
    assert [len(page.objects) for page in pages if isinstance(page, Page)] == [3, 1]


async def test_a_prefix_without_objects_is_empty_and_not_unknown() -> None:
    assert await list_keys(_PagesOfThree(), "snapshots") == set()


async def test_a_missing_page_makes_the_listing_unknown() -> None:
    for fails_after in ("", "packs/2", "packs/5"):
        store = _PagesOfThree(fails_after=fails_after)
        assert await list_keys(store, "packs") is None
        pages = [page async for page in list_pages(store, "packs")]
        assert isinstance(pages[-1], Unknown)


async def test_a_procedure_lists_each_store_as_far_as_it_answers() -> None:
    stores = {"S1": _PagesOfThree("S1"), "S2": _PagesOfThree("S2", fails_after="packs/2"), "S3": MemoryStore("S3")}
    found: dict[str, list[str]] = {}
    scope = Scope(tuple(stores), Codec(Keyring(bytes(32)), 1), "0a" * 16)
    listing = list_on_stores(
        scope, "packs", 2, lambda store, page: found.setdefault(store, []).extend(each.key for each in page)
    )
    await Driver(stores, SystemClock()).run(listing)
    assert found == {"S1": sorted(KEYS), "S2": sorted(KEYS)[:3]}
