"""Keeps the losses of a system for its metrics and messages (lost_commits.py). The leader also counts them.

A log without an undecided loss causes no requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from threefold.health.facts.store_access import StoreAccess
from threefold.health.health_feature import LossCounting
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.report import Report
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.lost_commits import Loss, LossState, amount, describe, period, places, remedy
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.storage.quorum.history import EarlierPart

UNDECIDED: Final = Metric("threefold_losses_undecided", "Changes of the primary that lost commits, or may have.")
TRANSACTIONS: Final = Metric("threefold_lost_transactions", "Transactions of the undecided losses.")
INFO: Final = Metric(
    "threefold_loss_info",
    "1 for each undecided loss, with the labels `loss`, `transactions`, `period`, `tables` and `remedy`.",
)

_POLL_S: Final = 1.0  # of the leader's status in memory
_READ_INTERVAL_S: Final = 10.0
_MAX_RETRY_PAUSE_S: Final = 300.0
_COUNT_GRACE_S: Final = 60.0
_FAULTS: Final = {LossState.OPEN: "loss", LossState.UNKNOWN: "loss-unknown"}


class LossWatch:
    def __init__(self, counting: LossCounting, report: Report) -> None:
        self._counting = counting
        self._report = report
        self._part: int | None = None  # the leader's, when the earlier ones were read
        self._earlier: tuple[EarlierPart, ...] = ()
        self._losses: dict[int, Loss] = {}
        self._failure = ""

    async def run(self, leader: Callable[[], LeaderStatus | None], access: StoreAccess, interval_s: float) -> None:
        """Read the losses when a part begins, and then until they are decided."""
        clock = access.clock
        stored = StoredLosses(access.stores, access.keyring, clock)
        due = 0.0
        tried = None  # the part for which the last read was tried
        while True:
            if (status := leader()) is not None and (status.part != tried or clock.monotonic() >= due):
                tried = status.part
                due = clock.monotonic() + min(interval_s, _READ_INTERVAL_S)
                try:
                    await self._refresh(stored, status)
                except ThreefoldError as error:
                    self._failed("cannot read whether the primary lacks saves", error)
            await clock.sleep(_POLL_S)

    async def count(self, leads: Callable[[], bool], access: StoreAccess, conninfo: Callable[[], str]) -> None:
        """Count and store each loss that has no count, while this process leads."""
        pause_s = _POLL_S
        while True:
            await access.clock.sleep(pause_s)
            failed = False
            for loss in [each for each in self._losses.values() if each.count is None and each.undecided and leads()]:
                try:
                    await self._count(loss, access, conninfo)
                except ThreefoldError as error:
                    failed = True
                    self._failed("cannot count yet which saves the primary lacks", error)
            pause_s = min(2 * pause_s, _MAX_RETRY_PAUSE_S) if failed else _POLL_S

    @property
    def losses(self) -> list[Loss]:
        return list(self._losses.values())

    def samples(self, leader: LeaderStatus | None) -> Iterator[Sample]:
        undecided = [each for each in self._losses.values() if each.undecided]
        if leader is not None and leader.part == self._part:
            yield UNDECIDED.of(len(undecided))
            counts = [each.count.transactions for each in undecided if each.count and each.count.exact]
            yield TRANSACTIONS.of(sum(counts) if len(counts) == len(undecided) else None)
        for loss in undecided:
            count = loss.count
            facts = {"transactions": amount(count), "period": period(count), "tables": places(count)}
            yield INFO.of(1, loss=str(loss.id), remedy=remedy(loss, " ; "), **facts)

    def findings(self, open_faults: Iterable[str]) -> Iterator[Finding]:
        """A loss that stays uncounted is a fault of its own, so that its count is sent too."""
        begun = set(open_faults)
        for loss in self._losses.values():
            for state, kind in _FAULTS.items():
                fault = f"{kind}/{loss.id}"
                if loss.state is state:
                    delay_s = _COUNT_GRACE_S if state is LossState.UNKNOWN else 0.0
                    yield Finding(fault, Severity.CRITICAL, describe(loss), remedy(loss), min_delay_s=delay_s)
                elif fault in begun and loss.state is not LossState.UNKNOWN:
                    yield Finding(fault, Severity.OK, _outcome(loss))

    async def _refresh(self, stored: StoredLosses, leader: LeaderStatus) -> None:
        earlier = self._earlier if leader.part == self._part else await stored.parts_before(leader)
        decided = {each.id for each in self._losses.values() if not each.undecided}
        for loss in await stored.read(each for each in earlier if each.ended_by not in decided):
            self._keep(loss)
        self._part = leader.part
        self._earlier = earlier

    def _keep(self, loss: Loss) -> None:
        """Documents never change, so a count stays known while the stores do not answer."""
        known = self._losses.get(loss.id, loss)
        self._losses[loss.id] = Loss(
            loss.part, loss.count or known.count, loss.accepted or known.accepted, loss.trouble
        )

    async def _count(self, loss: Loss, access: StoreAccess, conninfo: Callable[[], str]) -> None:
        numbers = [*(each.number for each in self._earlier), self._part or 0]
        later = [number for number in numbers if number > loss.part.number]
        count = await self._counting.of_part(access, loss.part, later, conninfo)
        stored = StoredLosses(access.stores, access.keyring, access.clock)
        self._keep(counted := Loss(loss.part, await stored.put_count(loss, count)))
        if counted.undecided:
            self._report(
                "saves are only in the stores", level="error", what=describe(counted), hint=remedy(counted, " ; ")
            )
        else:
            self._report(_outcome(counted))

    def _failed(self, event: str, error: ThreefoldError) -> None:
        if error.message != self._failure:
            self._report(event, level="warning", **error.for_log())
        self._failure = error.message


def _outcome(loss: Loss) -> str:
    if loss.accepted is not None:
        return f"loss {loss.id} was accepted by {loss.accepted.by}"
    if loss.state is LossState.DELIBERATE:
        return "the primary was recovered to an earlier moment on purpose"
    return f"loss {loss.id} is counted" if loss.undecided else "the new primary lacks no save"
