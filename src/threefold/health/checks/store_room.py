"""Warns before a store is full, if it reports its room (storage/room.py).

The leader sends no request for this, because the answers to its beacons carry the room. Only a server that lacks room
is asked what it keeps.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import inf
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import size
from threefold.storage.room import INODES_HINT, Room
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.keeping import DEFAULT_PERIOD, Keeping
from threefold.storage.stores.keeping_probe import keeping_of
from threefold.storage.stores.reserve import ask_room
from threefold.storage.stores.store import ObjectStore, reported_room

KIND: Final = "store-room"
_KEPT_VALID_S: Final = 600.0  # a server reads all its kept folders for the answer
_CONSEQUENCE: Final = "while two stores are full, no save can be protected"
REMEDY: Final = Remedy("free room on its disk or enlarge it, or shorten [retention] and run ", Command("prune").quoted)


async def check_stores(stores: Mapping[str, ObjectStore], *, may_ask: bool) -> list[Finding]:
    """Return a finding for each store whose room is known. With ``may_ask``, first ask those that have not told it."""
    untold = {name: store for name, store in stores.items() if reported_room(store) is None}
    if may_ask and untold:
        await answers_before_deadline(untold, ask_room, wait_for_all=True)
    return [room_finding(name, room) for name, store in stores.items() if (room := reported_room(store))]


class KeptOnServers:
    """What the SFTP servers that lack room have recently said about their kept objects."""

    def __init__(self) -> None:
        self._answers: dict[str, Keeping] = {}
        self._asked_at: dict[str, float] = {}

    async def with_remedy(self, finding: Finding, config: StoreConfig, clock: Clock) -> Finding:
        """Return a store's warning with the right remedy if that store keeps, and otherwise unchanged."""
        if clock.monotonic() - self._asked_at.get(config.name, -inf) >= _KEPT_VALID_S:
            answer = await keeping_of(config, clock)
            if answer.answered:
                self._answers[config.name] = answer
                self._asked_at[config.name] = clock.monotonic()

        keeping = self._answers.get(config.name)
        if keeping is None or keeping.kept_bytes is None:
            return finding
        return replace(finding, remedy=remedy_of_keeping(config, keeping))


def remedy_of_keeping(config: StoreConfig, keeping: Keeping) -> str:
    """Say how a store gets room if it keeps deleted objects, so that a prune gives it none."""
    counted = keeping.kept_bytes
    kept = "what is deleted" if counted is None else f"at least {size(counted)} of deleted objects"
    if not config.kind.has_keeper:
        return f"it keeps {kept}, so a prune frees no room now: raise its quota, or enlarge its disk"
    user = location_of(config).bucket
    half = (keeping.period or DEFAULT_PERIOD) / 2
    age = f"{half.days}d" if half.days else f"{max(half.seconds // 3600, 1)}h"
    return (
        f"it keeps {kept}, so a prune frees no room now: enlarge its disk. Or, if you are sure that no attack has "
        f"deleted them, run there: sudo threefold-sftp free {user} --older-than {age}"
    )


def room_finding(store: str, room: Room) -> Finding:
    """Judge one store's room. Even a full one is only a warning: the leader reports whether commits are protected."""
    name = f"{KIND}/{store}"
    if room.has_no_inodes:
        return _full(store, f"store {store} is full, because the inodes of its disk are used up", INODES_HINT)
    if room.has_few_inodes and room.free:
        cause = f"store {store} has inodes for only {room.free_inodes:,} more files"
        return Finding(name, Severity.WARNING, cause, INODES_HINT, _CONSEQUENCE)
    if not room.is_low:
        return Finding(name, Severity.OK, f"store {store} has {size(room.free)} free")
    if room.free:
        cause = f"store {store} has only {size(room.free)} free"
        if room.used:
            cause += f", and holds {size(room.used)}"
        return Finding(name, Severity.WARNING, cause, REMEDY, _CONSEQUENCE)
    return _full(store, f"store {store} is full", REMEDY)


def _full(store: str, cause: str, remedy: str) -> Finding:
    return Finding(
        f"{KIND}/{store}",
        Severity.WARNING,
        cause,
        remedy,
        consequence="it takes no saves, and no reports of the protection service",
        explained_by=(Origin.STORES,),
        failed_stores=(store,),
        plain_consequence="it takes no saves, and no reports of Threefold",
    )
