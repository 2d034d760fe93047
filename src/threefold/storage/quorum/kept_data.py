"""Takes over the log, and checks that the stores whose answers decided its end had their data at that time.

An emptied store reports every object as absent, and accepts every seal. Together with a store that never got the last
entry, it would end the log too early. So the check comes before the caller creates the slot 0 that fixes the end.

One faulty store must not hold up a take-over either. If a store has answered the take-over but does not answer the
check, the take-over is repeated with the other two. That is safe, as any repetition is (takeover.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from threefold.kernel.errors import TooFewStores, Unavailable
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.format_reader import read_confirmed_format, valid_format
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import classify_stores
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import ObjectStore

_HINT: Final = "it is tried again"


async def checked_fence(
    driver: Driver,
    scope: Scope,
    stores: Mapping[str, ObjectStore],
    incarnations: Mapping[str, str],
    purpose: str = "",
    claimed: Callable[[int], None] = lambda _: None,
) -> tuple[int, LogState | None]:
    """Claim an epoch and take over, as `fence` does, with the answers of stores that have kept their data.

    ``incarnations`` has each voting store's id of its content, as it was read before. Raises Unavailable if a store was
    emptied since, or if fewer than two answer the check.
    """
    while True:
        heard: set[str] = set()
        result = await driver.run(fence(scope, purpose, claimed), timeout_s=READ_TIMEOUT_S, heard=heard)
        voters = {name: stores[name] for name in scope.stores}
        intact = await stores_with_their_data(voters, incarnations)
        if len(intact) < QUORUM:  # they may only be slow
            intact = await stores_with_their_data(voters, incarnations, within=None)
        if len(intact) < QUORUM:
            raise TooFewStores("too few stores answer whether they have kept their data", hint=_HINT)
        if heard <= intact:
            return result
        # The result rests on a store that has not shown its data since, so the take-over is repeated without it.
        scope = replace(scope, stores=tuple(name for name in scope.stores if name in intact))


async def stores_with_their_data(
    stores: Mapping[str, ObjectStore], incarnations: Mapping[str, str], *, within: float | None = TIMEOUT_S
) -> set[str]:
    """Return the stores that show, ``within`` seconds, that they still have the content named in ``incarnations``.

    Raises Unavailable if one shows that it was emptied, even if it was filled again. So does a reply with another
    incarnation that further reads do not contradict.
    """
    now = classify_stores(await answers_before_deadline(stores, lambda store: store.read(FORMAT), within))
    for name, store in stores.items():
        member = now.members.get(name)
        if member is not None and member.incarnation != incarnations[name]:
            member = valid_format(await read_confirmed_format(store))  # no deadline may hide the first reply
            if member is None:
                raise Unavailable(f"it is unknown whether {name} has kept its data during the take-over", hint=_HINT)
            if member.incarnation != incarnations[name]:  # the earlier id comes from a single reply
                raise Unavailable(
                    f"{name} lost its data while the log was taken over, or an earlier reply was damaged", hint=_HINT
                )
        if name in now.uninitialised:
            raise Unavailable(f"{name} lost its data while the log was taken over", hint=_HINT)
    return set(now.members)
