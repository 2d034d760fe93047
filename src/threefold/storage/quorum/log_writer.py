"""Performs the requests of an Appender against real stores. This module contains no protocol decisions.

Commits wait for the creates of entries, so each takes the cheapest way that its store offers: a stream, an idle HTTP
connection, or a task. A settled LSN is reported before any other work is done.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf

from threefold.kernel.clock import Clock
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.line.carrier import SMALL_BYTES, Urgency
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.dispatcher import Encode, Encoded, Send
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.receipt_gate import ReceiptGate, TokenAnswers
from threefold.storage.quorum.requests import Answer, Create
from threefold.storage.stores.store import CreateStream, StreamListener


class LogWriter:
    """Takes WAL through `offer` and reports the settled LSN through ``on_settled``."""

    def __init__(
        self, driver: Driver, appender: Appender, codec: Codec, clock: Clock, on_settled: Callable[[Lsn], None]
    ) -> None:
        """Prepare to send the requests of ``appender``, with a stream of creates to each store that offers one.

        It must be called in the running event loop.
        """
        self.appender = appender
        self.fenced = asyncio.Event()  # set when the appender is fenced or blocked: this epoch settles nothing more
        self._driver = driver
        self._codec = codec.fork()
        self._clock = clock
        self._on_settled = on_settled
        self._reported = appender.settled
        self._loop = asyncio.get_running_loop()  # cached: before Python 3.12 each call costs a system call
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self._room = asyncio.Event()  # set when the buffer may have become smaller
        self.gate = ReceiptGate(driver, appender, lambda answers: self._count(answers, clock.monotonic()))
        self._streams: dict[str, CreateStream] = {}
        for store in appender.queues:
            on_answers = partial(self._on_answers, store)
            listener = StreamListener(object_keys.LOG, on_answers, partial(self._connected, store))
            if (stream := driver.create_stream(store, listener)) is not None:
                self._streams[store] = stream

    def offer(self, *data: bytes | memoryview) -> None:
        """Append the next bytes of WAL to the log, in the pieces in which they were received, and start sending."""
        for piece in data:
            self.appender.offer(piece)
        self.pump()

    async def wait_for_room(self, max_bytes: int) -> None:
        """Wait until fewer than ``max_bytes`` are buffered: back-pressure on a primary that sends too fast."""
        while self.appender.buffered >= max_bytes and not self.fenced.is_set():
            self._room.clear()
            await self._room.wait()

    def pump(self) -> None:
        """Start all requests that the appender has ready, and set the timer for those that are due later."""
        now = self._clock.monotonic()
        if sends := self.appender.poll(now):
            self._start_all(sends, now)
        self._room.set()
        at = self.appender.next_retry()
        if at is not None and at < self._timer_at:  # an earlier timer stays: that is cheaper than moving it each time
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(max(at - now, 0.001), self._on_timer)
            self._timer_at = at

    async def close(self) -> None:
        """Stop sending requests. A request under way may still take effect; nothing more is acknowledged."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for stream in self._streams.values():
            stream.close()
        tasks = list(self._tasks)
        await cancel_and_wait(*tasks)
        await self.gate.close()

    def _start_all(self, sends: list[Send], now: float) -> None:
        """Start these requests: the create of an entry on its store's stream if possible, and all others singly."""
        for send in sends:
            request = send.request
            if send.digest and isinstance(request, Create):  # only an entry has a digest
                stream = self._streams.get(request.store)
                if stream is not None and stream.add(send.token, request.key, request.body, send.digest, now):
                    continue
            self._start(send)
        for stream in self._streams.values():
            stream.flush()

    def _start(self, send: Send) -> None:
        """Start one request outside a stream: a create without a task if its store allows that, or else in a task."""
        request = send.request
        on_answer = partial(self._on_answer, send)
        if isinstance(request, Create) and not self._yields(request) and self._driver.create_nowait(request, on_answer):
            return
        task = self._loop.create_task(self._perform(send))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _perform(self, send: Send) -> None:
        """Perform one request, on a store or, for an `Encode`, in a thread, and pass the result to the appender."""
        answer: Answer | Encoded
        if isinstance(send.request, Encode):
            codec = self._codec.fork()  # one for each thread: a bundle and a segment can be encoded at the same time
            answer = Encoded(await asyncio.to_thread(codec.encode_parts, send.request.header, send.request.parts))
        elif isinstance(send.request, Create) and self._yields(send.request):
            answer = await self._driver.create_in_turn(send.request, self._need_of_segments)
        else:
            answer = await self._driver.perform(send.request)
        self._on_answer(send, answer)

    def _yields(self, request: Create) -> bool:
        """Decide whether this is the create of a segment that could delay commits on a slow line."""
        return (
            len(request.body) > SMALL_BYTES and request.key.startswith(object_keys.WAL) and self.appender.line.is_narrow
        )

    def _need_of_segments(self) -> Urgency:
        """Return how urgent the segments in flight are now."""
        if self.appender.dispatcher.segments_overdue or not self.appender.line.is_narrow:
            return Urgency.AWAITED
        return Urgency.PAUSED if self.appender.is_catching_up else Urgency.BACKGROUND

    def _on_answer(self, send: Send, answer: Answer | Encoded) -> None:
        """Take the answer to a single request, as `_on_answers` does for several."""
        answers = ((send.token, answer),)
        if isinstance(send.request, Encode):
            self._count(answers, self._clock.monotonic())
        else:
            self._on_answers(send.request.store, answers, self._clock.monotonic())

    def _on_answers(self, store: str, answers: TokenAnswers, now: float) -> None:
        """Count a store's answers, unless it first has to show that it has kept its data."""
        if self.gate.is_due(store) and not self._closed:
            self.gate.hold(store, answers)
        else:
            self._count(answers, now)

    def _count(self, answers: TokenAnswers, now: float) -> None:
        """Pass answers to the appender, report a newly settled LSN, and then start the next requests.

        If the appender is fenced or blocked afterwards, `fenced` is set and nothing is reported.
        """
        if self._closed:
            return
        appender = self.appender
        for token, answer in answers:
            if answer is None:  # a stream has declined the create
                self._start(appender.create_of(token))
            else:
                appender.answer(token, answer, now)
        if appender.fenced or appender.blocked:
            self.fenced.set()
            self._room.set()
            return
        if appender.settled != self._reported:
            self._reported = appender.settled
            self._on_settled(self._reported)
        self.pump()

    def _on_timer(self) -> None:
        """Start the requests whose retry pause has ended or whose batch is due."""
        self._timer = None
        self._timer_at = inf
        self.pump()

    def _connected(self, store: str, connected: bool) -> None:
        """Record whether a store's stream is connected. Batches for the third store need a stream to every store."""
        third = self.appender.third
        if connected:
            third.capable.add(store)
        else:
            third.capable.discard(store)
            third.end()
