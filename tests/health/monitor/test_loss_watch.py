"""The metrics and the faults of a loss, from its mark in the log to the decision."""

from __future__ import annotations

from types import SimpleNamespace

from tests.support.storage.memory import MemoryStore
from threefold.features.registered import FEATURES
from threefold.health.monitor.loss_watch import TRANSACTIONS, UNDECIDED, LossWatch
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import discard_event
from threefold.protect.reports.lost_commits import Loss, LossCount, reason_of_part
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.storage.quorum.history import EarlierPart, Span

ENDED = "2026-11-22T10:00:00+00:00"
UNMARKED = EarlierPart((Span(1, 0, 1, Lsn(0), Lsn(8)),), 2, ENDED, "the log reaches 0/8, and the primary only 0/0")
MARKED = EarlierPart((Span(2, 0, 2**20 + 1, Lsn(0), Lsn(8)),), 3, ENDED, reason_of_part("a fork", lacks=True))


class TwoEarlierParts(StoredLosses):
    async def parts_before(self, leader) -> tuple[EarlierPart, ...]:
        return UNMARKED, MARKED


async def test_a_marked_part_is_unknown_then_open_then_accepted() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    stored, watch = (
        TwoEarlierParts(stores, Keyring(bytes(32)), SystemClock()),
        LossWatch(FEATURES.losses, discard_event),
    )
    leader = SimpleNamespace(part=2)

    async def seen(*open_faults: str) -> tuple[object, object, dict[str, bool]]:
        await watch._refresh(stored, leader)
        values = {each.metric: each.value for each in watch.samples(leader)}
        faults = {each.id: each.is_fault for each in watch.findings(open_faults)}
        return values[UNDECIDED], values[TRANSACTIONS], faults

    assert list(watch.samples(leader)) == []
    assert await seen() == (1, None, {"loss-unknown/3": True})
    await stored.put_count(Loss(MARKED), LossCount("0/4", 7, first=ENDED, last=ENDED))
    assert await seen("loss-unknown/3") == (1, 7, {"loss-unknown/3": False, "loss/3": True})
    await stored.accept(Loss(MARKED), "ada on db1")
    assert await seen("loss/3") == (0, 0, {"loss/3": False})
    assert list(watch.samples(SimpleNamespace(part=3))) == [], "a new part is unknown until it is read"
