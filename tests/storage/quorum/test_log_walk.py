"""How many slots the log walk reads concurrently: more if they are small, and limited by memory."""

from __future__ import annotations

import os
from collections.abc import Iterator

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import FanOut, List, Read
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.store import ABSENT, Page

STORES = ("S1", "S2", "S3")
WRITER = "0123456789abcdef" * 2


def _log(codec: Codec, sizes: Iterator[int]) -> dict[str, bytes]:
    """The objects of epoch 1 with entries of these sizes."""
    at, before = (
        1000,
        codec.encode(Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(1000), Lsn(1000)), encode_start((), b"")),
    )
    objects = {object_keys.epoch_key(1): b"writer", object_keys.slot_key(1, 0): before.body}
    for slot, size in enumerate(sizes, 1):
        header = Header(ObjectKind.ENTRY, 1, slot, WRITER, 1, Lsn(at), Lsn(at + size), before.digest)
        before = codec.encode(header, os.urandom(size))
        objects[object_keys.slot_key(1, slot)] = before.body
        at += size
    return objects


def _read(sizes: Iterator[int]) -> tuple[LogState, list[int], list[int]]:
    """The state that was found, and for each round the number of slots and of bytes that were read."""
    codec = Codec(Keyring(bytes(range(32))), 7)
    objects = _log(codec, sizes)
    procedure = read_log(Scope(STORES, codec, WRITER))
    slots: list[int] = []
    received: list[int] = []
    step = next(procedure)
    while True:
        assert isinstance(step, FanOut)
        answers: dict[int, object] = {}
        for index, request in enumerate(step.requests):
            if isinstance(request, List):
                answers[index] = Page((), last=True)  # an outdated listing, which is only a hint
            elif isinstance(request, Read):
                answers[index] = objects.get(request.key, ABSENT)
        if isinstance(step.requests[0], Read) and step.requests[0].key.startswith("log/"):
            slots.append(len(step.requests) // len(STORES))
            received.append(sum(len(body) for body in answers.values() if isinstance(body, bytes)))
        try:
            step = procedure.send(answers)
        except StopIteration as done:
            return done.value, slots, received


def test_many_small_slots_are_read_concurrently() -> None:
    found, slots, _ = _read(iter([40] * 3000))
    assert len(found.recent) == 3001
    assert max(slots) <= 128  # each needs a connection to each store
    assert len(slots) < 3000 / 128 + 8


def test_fewer_large_slots_are_read_concurrently() -> None:
    found, _, received = _read(iter([40] * 300 + [60_000] * 700))
    assert len(found.recent) == 1001
    # One or two rounds are still too large when the slots grow. Later ones are smaller.
    assert sum(total > 3 * 64 * 61_000 for total in received) <= 2
