"""Performs the requests of the quorum log's pure code against real stores.

This module contains no protocol decisions. A request whose result is no longer needed continues in the background: it
may take effect later or never, and the protocol allows for both.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial

from threefold.kernel.clock import Clock
from threefold.kernel.errors import TooFewStores, Unavailable
from threefold.storage.line.carrier import Urgency
from threefold.storage.line.sharing import the_line
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.requests import Answer, Create, Delete, FanOut, List, Pause, Procedure, Read, Request, T
from threefold.storage.quorum.store_status import NEW_LOG_PAGE
from threefold.storage.stores.downlink import CopyReads
from threefold.storage.stores.store import (
    ABSENT,
    CreateStream,
    ObjectStore,
    StreamListener,
    Unknown,
    create_nowait,
    create_stream,
    hangs,
    reconnections,
)
from threefold.storage.stores.time_limits import line_timeout, paused_by_transfers

# The maximum number of abandoned reads of one store. Each holds a connection, and so a file descriptor.
_MAX_ABANDONED_READS = 128
_MAX_ABANDONED_LEAN_READS = 16
_LARGE_PREFIXES = (object_keys.LOG, object_keys.BUNDLES, object_keys.WAL)


def _lacks_format(fan_out: FanOut, answers: Mapping[int, Answer]) -> dict[str, bool]:
    """Return, for each store that answered a read of ``format`` in this step, whether it lacks that object."""
    asked = ((fan_out.requests[place], answer) for place, answer in answers.items())
    return {each.store: answer is ABSENT for each, answer in asked if isinstance(each, Read) and each.key == FORMAT}


def _answering(fan_out: FanOut, answers: Mapping[int, Answer]) -> set[str]:
    """Return the stores that have given a definite answer in this step."""
    return {fan_out.requests[place].store for place, answer in answers.items() if not isinstance(answer, Unknown)}


def _may_be_large(request: Read) -> bool:
    """Return whether a read fetches a whole object with WAL."""
    return request.length is None and request.key.startswith(_LARGE_PREFIXES)


def _too_few(
    timeout_s: float | None, errors: Mapping[str, str], empty: Sequence[str], answering: set[str]
) -> Unavailable:
    """Return the error for a procedure that timed out, with the last error of each store.

    ``empty`` names the stores without a ``format`` object, which answer but do not vote. ``answering`` names the
    stores that have answered the last step.
    """
    if len(empty) == QUORUM and not errors:
        return Unavailable(
            f"too few stores have the log: {' and '.join(empty)} answer, but are empty",
            hint=f"check their urls; if they have lost their objects, see {NEW_LOG_PAGE}",
        )
    known = dict.fromkeys(empty, "answers, but is empty") | dict(errors)
    reasons = "; ".join(f"{store}: {reason}" for store, reason in sorted(known.items()))
    if answering and not reasons:
        reasons = f"the answers of {' and '.join(sorted(answering))} did not suffice"
    return TooFewStores(
        f"too few stores answered in {timeout_s:g} s ({reasons or 'no answer'})",
        hint="two of the three stores are needed: see `threefold status`",
    )


class Driver:
    """Performs the protocol's requests on real stores, and runs its procedures (requests.py) to their end."""

    def __init__(
        self, stores: Mapping[str, ObjectStore], clock: Clock, *, one_copy: bool = False, lean: bool = False
    ) -> None:
        """With ``one_copy``, an entry crosses a full line only once, and the other stores' answers are *unknown*.

        That suits a reader that needs the WAL, but need not know which of it is on two stores. With ``lean``, fewer
        reads of a slow store continue in the background, where each fills a buffer.
        """
        self._one_copy = one_copy
        self._max_abandoned = _MAX_ABANDONED_LEAN_READS if lean else _MAX_ABANDONED_READS
        self._stores = stores
        self._clock = clock
        self._abandoned: set[asyncio.Task[Answer]] = set()
        self._abandoned_reads: dict[str, dict[asyncio.Task[Answer], None]] = {}  # oldest first
        self._hanging: set[str] = set()  # stores that exceeded a grace period and have not answered since

    async def perform(self, request: Request) -> Answer:
        """Send one request to the store that it names, and return the store's answer."""
        store = self._stores[request.store]
        match request:
            case Create(_, key, body):
                return await store.create(key, body)
            case Read(_, key, length):
                return await store.read(key, length=length)
            case List(_, prefix, after):
                return await store.list(prefix, after=after)
            case Delete(_, keys):
                return await store.delete(keys)

    async def create_in_turn(self, request: Create, need: Callable[[], Urgency]) -> Answer:
        """Create a large object when the line has room for it, and at the rate that its ``need`` allows."""
        async with the_line().turn(self._stores[request.store], len(request.body), need):
            return await self.perform(request)

    def create_nowait(self, request: Create, callback: Callable[[Answer], None]) -> bool:
        """Start a create without a task of its own, if the store supports that, and return whether it was started.

        ``callback`` receives the answer later. `store.create_nowait` has the details.
        """
        return create_nowait(self._stores[request.store], request.key, request.body, callback)

    def create_stream(self, store: str, listener: StreamListener) -> CreateStream | None:
        """Open a stream for many small creates to one store, or return None if the store has no such streams."""
        return create_stream(self._stores[store], listener)

    def reconnections(self, store: str) -> int:
        """Return a number that changes whenever a store's server may have been restarted. Sends no request."""
        return reconnections(self._stores[store])

    async def run(self, procedure: Procedure[T], *, timeout_s: float | None = None, heard: set[str] | None = None) -> T:
        """Run a procedure to its end and return its result.

        The timeout of ``timeout_s`` seconds restarts whenever the procedure reads a key for the first time, so a long
        log can be read for longer than that. A procedure that only repeats its requests times out. The time
        stands still during a slow transfer. Each store whose answer the procedure receives, other than *unknown*, is
        added to ``heard``.

        Raises Unavailable after the timeout, with the last error of each store.
        """
        errors: dict[str, str] = {}  # the last error of each store that has not answered since
        read: set[str] = set()
        empty: dict[str, bool] = {}  # by the last read of each store's format object
        answering: set[str] = set()
        try:
            async with asyncio.timeout(timeout_s) as limit:
                step = next(procedure)
                while True:
                    if isinstance(step, Pause):
                        await self._clock.sleep(step.seconds * (0.5 + self._clock.random()))
                        step = procedure.send(None)
                        continue
                    new_keys = {request.key for request in step.requests if isinstance(request, Read)} - read
                    if timeout_s is not None and new_keys:
                        limit.reschedule(asyncio.get_running_loop().time() + timeout_s)
                    read |= new_keys
                    copies = CopyReads(len(self._stores), partial(self._one_suffices, new_keys))
                    with closing(copies), paused_by_transfers(limit):
                        answers = await self._fan_out(step, errors, copies)
                    answering = _answering(step, answers)
                    if heard is not None:
                        heard |= answering
                    if FORMAT in read:
                        empty |= _lacks_format(step, answers)
                    step = procedure.send(answers)
                    del answers  # up to three copies of each entry, which the next step does not need
        except StopIteration as done:
            result: T = done.value
            return result
        except TimeoutError:
            raise _too_few(timeout_s, errors, sorted(store for store in empty if empty[store]), answering) from None
        finally:
            procedure.close()

    def _one_suffices(self, new_keys: set[str], key: str) -> bool:
        """Decide whether one copy of an object is enough. It is not if the procedure asks again, as after damage."""
        is_entry = key.startswith(object_keys.LOG) and object_keys.last_number(key) != 0
        return self._one_copy and is_entry and key in new_keys

    def _start(self, request: Request, fan_out: FanOut, copies: CopyReads) -> asyncio.Task[Answer]:
        """Start one request of a step. A step with a grace period wants every answer, so none of its reads waits."""
        if isinstance(request, Read) and _may_be_large(request) and not fan_out.grace:
            return asyncio.create_task(copies.read(request.store, request.key, partial(self.perform, request)))
        return asyncio.create_task(self.perform(request))

    async def _fan_out(self, fan_out: FanOut, errors: dict[str, str], copies: CopyReads) -> dict[int, Answer]:
        """Send the requests of one step in parallel, and return the answers by index as soon as they are enough.

        Requests that are unanswered after the grace period continue in the background. ``errors`` is kept up to date
        with the last error of each store.
        """
        tasks = {self._start(request, fan_out, copies): place for place, request in enumerate(fan_out.requests)}
        answers: dict[int, Answer] = {}
        # A callback for each task, because asyncio.wait would iterate over all tasks each time one completes.
        completed: deque[asyncio.Task[Answer]] = deque()
        arrived = asyncio.Event()

        def on_done(task: asyncio.Task[Answer]) -> None:
            """Hand a finished request to the loop that collects the answers."""
            completed.append(task)
            arrived.set()

        for task in tasks:
            task.add_done_callback(on_done)
        try:
            while len(answers) < len(tasks):
                # The grace period is spent on a hanging store once, and not again in each of the following steps.
                late = {request.store for place, request in enumerate(fan_out.requests) if place not in answers}
                grace = fan_out.grace if fan_out.enough(answers) else None
                if grace is not None and (grace == 0.0 or all(self._is_hanging(store) for store in late)):
                    break
                try:
                    async with line_timeout(grace):
                        await arrived.wait()
                except TimeoutError:
                    self._hanging |= late
                    break
                arrived.clear()
                while completed:
                    task = completed.popleft()
                    place = tasks[task]
                    answers[place] = task.result()
                    self._note_answer(fan_out.requests[place].store, answers[place], errors)
        finally:
            for task, place in tasks.items():
                if not task.done():
                    self._abandon(task, fan_out.requests[place], is_line_full=copies.has_withdrawn)
        return answers

    def _note_answer(self, store: str, answer: Answer, errors: dict[str, str]) -> None:
        """Keep a store's error for the message of a timeout. A definite answer shows that the store works again."""
        if isinstance(answer, Unknown):
            errors[store] = answer.reason
        else:
            errors.pop(store, None)
            self._hanging.discard(store)

    def _is_hanging(self, store: str) -> bool:
        """Decide whether a store has stopped answering, so that no grace period should be spent on it."""
        return store in self._hanging or hangs(self._stores[store])

    def _abandon(self, task: asyncio.Task[Answer], request: Request, *, is_line_full: bool) -> None:
        """Let a request whose answer is no longer needed finish in the background.

        Each read of a hanging store holds a connection, so beyond `_MAX_ABANDONED_READS` the oldest are cancelled. On a
        full line, the read is cancelled at once.
        """

        def on_done(done: asyncio.Task[Answer]) -> None:
            """Release the finished task. If the store has answered after all, stop treating it as hanging."""
            self._abandoned.discard(done)
            if not done.cancelled() and done.exception() is None and not isinstance(done.result(), Unknown):
                self._hanging.discard(request.store)

        self._abandoned.add(task)
        task.add_done_callback(on_done)
        if is_line_full and isinstance(request, Read):
            task.cancel()
        elif isinstance(request, Read | List):
            reads = self._abandoned_reads.setdefault(request.store, {})
            reads[task] = None
            task.add_done_callback(lambda done: reads.pop(done, None))
            surplus = max(len(reads) - self._max_abandoned, 0)
            for oldest in list(reads)[:surplus]:
                oldest.cancel()
