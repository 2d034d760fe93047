"""Holds back a store's answers after a new connection, until the store has shown its last receipt (receipts.py).

A server cannot return to an older state without ending its connections. So an open connection needs no check, and the
commits on it wait for none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.dispatcher import Encoded
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.receipts import exists
from threefold.storage.quorum.requests import Answer, Read
from threefold.storage.stores.store import ABSENT, Unknown

TokenAnswers = Sequence[tuple[int, Answer | Encoded]]


class ReceiptGate:
    """Checks the stores of one epoch. ``rolled_back`` has each store that has failed, with the key that it lacks.

    The appender counts such a store no more. ``deliver`` receives the answers that were held back.
    """

    def __init__(self, driver: Driver, appender: Appender, deliver: Callable[[TokenAnswers], None]) -> None:
        self.rolled_back: dict[str, str] = {}
        self._driver = driver
        self._appender = appender
        self._deliver = deliver
        self._checked = {store: driver.reconnections(store) for store in appender.queues}
        self._held: dict[str, list[tuple[int, Answer | Encoded]]] = {}
        self._checks: dict[str, asyncio.Task[None]] = {}

    def is_due(self, store: str) -> bool:
        """Return whether a voting store has a connection on which it has not shown its receipt."""
        return self._driver.reconnections(store) != self._checked[store] and store in self._appender.queues

    def hold(self, store: str, answers: TokenAnswers = ()) -> None:
        """Begin the check of a store, and keep its answers until that ends. A failure needs no check."""
        failures = [(token, answer) for token, answer in answers if isinstance(answer, Unknown)]
        if failures:
            self._deliver(failures)
            if len(failures) == len(answers):
                return
        self._held.setdefault(store, []).extend(each for each in answers if each not in failures)
        if store not in self._checks:
            self._checks[store] = asyncio.create_task(self._check_until_none_is_held(store))

    async def close(self) -> None:
        """End the checks, and drop the answers that wait for them."""
        await cancel_and_wait(*self._checks.values())

    async def _check_until_none_is_held(self, store: str) -> None:
        """Check a store, and deliver its answers. Those that arrive on a further connection need a further check."""
        while store in self._held:
            answers = self._held.pop(store)
            failure = await self._check(store) if self.is_due(store) else None
            self._deliver([(token, failure or answer) for token, answer in answers])
        del self._checks[store]

    async def _check(self, store: str) -> Unknown | None:
        """Read a store's last receipt, and drop the store if it lacks it. Returns the failure if that is unknown."""
        reconnections = self._driver.reconnections(store)
        if key := self._appender.receipts.last.get(store):
            answer = await self._driver.perform(Read(store, key, 1))
            if answer is ABSENT:
                self._appender.drop(store)
                self.rolled_back[store] = key
            elif isinstance(answer, Unknown) and not exists(answer):
                return answer
        self._checked[store] = reconnections
        return None
