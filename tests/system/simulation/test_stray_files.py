"""A stray or unreadable object on one store neither stops a take-over or a reader, nor changes what they find."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.system.simulation.short_log import LAST, WRITER, short_log, small_scope, world_with
from tests.system.simulation.world import STORES
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.object_keys import bundle_key, epoch_key, segment_key, short_bundle_key, slot_key
from threefold.storage.quorum.objects import Header, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import FanOut, Read
from threefold.storage.stores.store import Unknown, Unreadable

SCOPE = small_scope()
LOG = short_log(SCOPE)
END = LOG[-1].header.end
BEYOND = Header(ObjectKind.ENTRY, 1, 99, WRITER, 1, Lsn(5000), Lsn(5010), LOG[-1].digest)
KEYS = [
    "log/00000001/README.txt",
    slot_key(1, LAST) + "~",
    slot_key(1, LAST + 1),
    slot_key(1, 99),
    slot_key(2, 0),
    epoch_key(2),
    epoch_key(9),
    epoch_key(0xFFFFFFFF),
    segment_key(1, 0),
    segment_key(1, 77),
    bundle_key(1, 1),
    short_bundle_key(1, range(LAST + 1, LAST + 5)),
]
CONTENTS = {
    "noise": b"noise" * 200,
    "copied-entry": LOG[3].body,
    "copied-claim": b"writer",
    "unreadable": Unreadable("permission denied"),
    "hanging": Unknown("timeout"),
}


def _run(procedure, world, answer_for):
    """Runs a procedure to its end. ``answer_for`` may replace the answer to a read."""

    def perform(request):
        replaced = answer_for(request) if isinstance(request, Read) else None
        return replaced or world.stores[request.store].perform(request, 0.0, stale=False)

    answers = None
    for _ in range(300):
        try:
            step = procedure.send(answers)
        except StopIteration as done:
            return done.value
        answers = dict(enumerate(map(perform, step.requests))) if isinstance(step, FanOut) else None
    raise TimeoutError("the procedure does not end")


@pytest.mark.parametrize("content", CONTENTS)
@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize("store", ["S1", "S3"])
def test_a_stray_object_changes_nothing(store, key, content):
    world = world_with(SCOPE, LOG, {})
    stray = CONTENTS[content]
    world.stores[store].put(key, stray if isinstance(stray, bytes) else bytes(2000), 0.0)

    def answer_for(read):
        return stray if isinstance(stray, Unknown) and (read.store, read.key) == (store, key) else None

    read = _run(read_log(replace(SCOPE, thorough=True), checks_end=True), world, answer_for)
    epoch, taken_over = _run(fence(SCOPE), world, answer_for)
    assert (read.end, taken_over.end, epoch) == (END, END, 2)


def test_a_single_store_is_read_despite_a_stray_claim_and_missing_claims():
    world = world_with(SCOPE, [], {})
    for entry in LOG[:1]:
        start = SCOPE.codec.encode(replace(entry.header, epoch=5), entry.payload)
        world.stores["S1"].put(slot_key(5, 0), start.body, 0.0)
    for number in (5, 0xFFFFFFFF):
        world.stores["S1"].put(epoch_key(number), b"writer", 0.0)
    found = _run(read_log(replace(SCOPE, stores=("S1",), decisive=1)), world, lambda _: None)
    assert found.end == LOG[0].header.end


@pytest.mark.parametrize(("holders", "timeouts"), [(STORES[:1], 0), (STORES[:1], 2), (STORES[:2], 40)])
def test_a_real_entry_beyond_the_end_still_stops_a_take_over(holders, timeouts):
    world = world_with(SCOPE, LOG, {})
    for name in holders:
        world.stores[name].put(slot_key(1, 99), SCOPE.codec.encode(BEYOND, bytes(10)).body, 0.0)
    late = [Unknown("timeout")] * timeouts
    with pytest.raises(Refused, match="beyond the end of its epoch"):
        _run(fence(SCOPE), world, lambda read: late.pop() if late and read.key == slot_key(1, 99) else None)
