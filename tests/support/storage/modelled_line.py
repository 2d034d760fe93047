"""An appender whose requests share one modelled line, in virtual time."""

from __future__ import annotations

import heapq
from collections import Counter
from math import inf

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.dispatcher import Encode, Encoded
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.store import CreateResult, Unknown

STORES = ("S1", "S2", "S3")
TIMEOUT_S = 5.0


class ModelledLine:
    """Requests leave one after the other at ``mbit``. A store answers after its latency; a silent one times out."""

    def __init__(self, mbit=1000.0, terms=None, latencies=(0.06, 0.06, 0.06), segment_bytes=16 * 2**20):
        self.codec = Codec(Keyring(bytes(32)), 7)
        scope = Scope(STORES, self.codec, "0a" * 16, segment_bytes=segment_bytes)
        first = self.codec.encode(Header(ObjectKind.START, 3, 0, scope.writer, 1), encode_start((), b""))
        self.appender = Appender(scope, first, (), Lsn(0), terms=terms)
        self.rate = mbit * 1e6 / 8
        self.own_rates = dict.fromkeys(STORES, inf)
        self.latencies = dict(zip(STORES, latencies, strict=True))
        self.silent, self.refusing = set(), set()
        self.now = self.longest_queue_s = 0.0
        self.writes, self.sent = Counter(), 0
        self.keys = {store: [] for store in STORES}
        self._free_at, self._answers = Counter(), []

    def commit(self, data=b"x" * 200):
        """Returns the seconds until the WAL is settled."""
        began = self.now
        self.appender.offer(data)
        self.run(3600, lambda: self.appender.settled == self.appender.received)
        assert self.appender.settled == self.appender.received
        return self.now - began

    def work(self, seconds, interval_s=0.1):
        """Commits regularly, and returns the longest wait."""
        waits, until = [], self.now + seconds
        while self.now < until:
            waits.append(self.commit())
            self.run(max(interval_s - waits[-1], 0))
        return max(waits)

    def run(self, seconds, is_done=lambda: False):
        until = self.now + seconds
        self._poll()
        while self.now < until and not is_done():
            timer = self.appender.next_retry()
            assert timer is None or timer > self.now, "the writer would spin"
            self.now = min(until, timer or inf, self._answers[0][0] if self._answers else inf)
            if self._answers and self._answers[0][0] <= self.now:
                _, token, answer = heapq.heappop(self._answers)
                self.appender.answer(token, answer, self.now)
            self._poll()

    def _poll(self):
        for send in self.appender.poll(self.now):
            at, answer = self._perform(send.request)
            heapq.heappush(self._answers, (at, send.token, answer))

    def _perform(self, request):
        if isinstance(request, Encode):
            return self.now, Encoded(self.codec.encode_parts(request.header, request.parts))
        store, size = request.store, len(request.body)
        if store in self.silent:
            return self.now + TIMEOUT_S, Unknown("no answer")
        self.writes[store] += 1
        self.sent += size
        self._free_at["line"] = max(self._free_at["line"], self.now) + size / self.rate
        self._free_at[store] = max(self._free_at[store], self._free_at["line"]) + size / self.own_rates[store]
        if request.key.startswith("log/"):
            self.longest_queue_s = max(self.longest_queue_s, self._free_at["line"] - self.now)
        at = self._free_at[store] + self.latencies[store]
        if store in self.refusing:
            return at, Unknown("500")
        self.keys[store].append(request.key)
        return at, CreateResult.CREATED
