"""Lists a prefix on several stores at once. A listing is only a hint (invariant 2). Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from threefold.storage.quorum.requests import Answers, FanOut, List, Procedure
from threefold.storage.quorum.slot_view import GRACE_S, Scope
from threefold.storage.stores.store import ListedObject, Page


def listed(decisive: int, answers: Answers) -> bool:
    """Decide whether ``decisive`` stores have answered a listing with a page.

    A listing is only a hint, so the other stores are not awaited.
    """
    return sum(isinstance(answer, Page) for answer in answers.values()) >= decisive


def list_on_stores(
    scope: Scope, prefix: str, decisive: int, receive: Callable[[str, Sequence[ListedObject]], None]
) -> Procedure[None]:
    """List the objects under ``prefix`` on all stores, and pass each page to ``receive`` with the name of its store.

    Each round waits for pages of ``decisive`` stores. A store whose page is missing is not queried again, so the caller
    must not conclude that an object is absent.
    """
    after = dict.fromkeys(scope.stores, "")
    while after:
        stores = tuple(after)
        requests = tuple(List(store, prefix, after[store]) for store in stores)
        answers: Answers = yield FanOut(requests, partial(listed, decisive), GRACE_S)
        for place, store in enumerate(stores):
            page = answers.get(place)
            if isinstance(page, Page) and page.objects:
                receive(store, page.objects)
                after[store] = page.objects[-1].key
                if not page.last:
                    continue
            del after[store]
