"""The test of a store's retention locks, when the store does not answer."""

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.lock_proof import probe_lock
from threefold.storage.stores.store import Unknown


class _WithoutReads(MemoryStore):
    async def read(self, key, **_):
        return Unknown("timed out")


async def test_a_read_without_an_answer_is_not_reported_as_an_overwritten_object() -> None:
    proof = await probe_lock(_WithoutReads(clock=SystemClock()), SystemClock())
    assert (proof.locked, proof.detail) == (
        False,
        "its locks could not be tested, because a request failed (timed out)",
    )
