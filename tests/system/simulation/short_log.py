"""A short log on simulated stores."""

from __future__ import annotations

from typing import Any

from tests.system.simulation.leader import CachingCodec
from tests.system.simulation.world import STORES, World
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.objects import Header, LogObject, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import FanOut, Read
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import Format

WRITER = "0123456789abcdef" * 2
LAST = 21


def small_scope() -> Scope:
    return Scope(STORES, CachingCodec(), WRITER, segment_bytes=1 << 20, bundle_slots=8)


def short_log(scope: Scope) -> list[LogObject]:
    """Returns slot 0 and the slots 1 to LAST of epoch 1, with ten bytes each."""
    begin = Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(1000), Lsn(1000))
    log = [scope.codec.encode(begin, encode_start((), b""))]
    for slot in range(1, LAST + 1):
        start = Lsn(990 + 10 * slot)
        header = Header(ObjectKind.ENTRY, 1, slot, WRITER, 1, start, Lsn(start + 10), log[-1].digest)
        log.append(scope.codec.encode(header, bytes([slot]) * 10))
    return log


def world_with(scope: Scope, log: list[LogObject], made: dict[int, LogObject]) -> World:
    world = World(1)
    for store in world.stores.values():
        store.put(object_keys.FORMAT, Format(scope.codec.log, "key", "0").encode(), 0.0)
        store.put(object_keys.epoch_key(1), b"writer", 0.0)
        for entry in log:
            store.put(object_keys.slot_key(*entry.position), entry.body, 0.0)
        for number, bundle in made.items():
            store.put(object_keys.bundle_key(1, number), bundle.body, 0.0)
    return world


def read_with_requests(world: World, scope: Scope) -> tuple[Any, list[Read]]:
    """Returns what a reader finds, and its read requests."""
    procedure, requests, value = read_log(scope), [], None
    while True:
        try:
            step = procedure.send(value)
        except StopIteration as done:
            return done.value, requests
        value = None
        if isinstance(step, FanOut):
            requests += [request for request in step.requests if isinstance(request, Read)]
            value = {n: world.stores[r.store].perform(r, 0.0, stale=False) for n, r in enumerate(step.requests)}
