"""HTTP load generator for the CRM: separate processes keep a number of requests in flight, each on its own connection.

All requests, including their signed proofs, are encoded before the measurement. During it, the clients only send bytes
and find the end of each response, so that they leave most of the processor time to the server. A proof is valid for one
minute, which limits the length of a measurement.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final

import uvloop
from tests.support.crm.edge_client import Client

PROCESSES: Final = 2
_MAX_SECONDS: Final = 40.0  # a proof is valid for 60 s, which includes the time to prepare the requests


@dataclass(frozen=True, slots=True)
class LoadRequest:
    method: str
    target: str
    body: bytes = b""
    key: str = ""


@dataclass(frozen=True, slots=True)
class Run:
    """Responses per second, and their latency."""

    rps: float
    p50_ms: float
    p99_ms: float
    bytes: int  # of a typical answer


RequestFactory = Callable[[int], LoadRequest]  # of a running number


def measure(
    port: int, clients: Sequence[Client], ask: RequestFactory, concurrency: int, seconds: float, max_rps: float
) -> Run:
    """``clients``: the sessions, distributed over the connections. ``max_rps``: requests prepared for each second."""
    seconds = min(seconds, _MAX_SECONDS)
    fork = multiprocessing.get_context("fork")
    barrier = fork.Barrier(PROCESSES)
    each = concurrency // PROCESSES
    many = int(max_rps * seconds / PROCESSES)
    pipes, processes = [], []
    for number in range(PROCESSES):
        ours, theirs = fork.Pipe(duplex=False)
        mine = [clients[(number + PROCESSES * n) % len(clients)] for n in range(each)]
        work = _Work(port, mine, ask, range(number * many, (number + 1) * many), seconds)
        process = fork.Process(target=_child, args=(work, barrier, theirs))
        process.start()
        theirs.close()
        pipes.append(ours)
        processes.append(process)
    answers = [pipe.recv() for pipe in pipes]
    for process in processes:
        process.join()
    wrong = [answer for answer in answers if isinstance(answer, str)]
    if wrong:
        raise RuntimeError(f"a request failed: {wrong[0]}")
    took = sorted(one for latencies, _, _ in answers for one in latencies)
    rps = sum(len(latencies) / lasted for latencies, lasted, _ in answers)
    return Run(rps, took[len(took) // 2] * 1000, took[len(took) * 99 // 100] * 1000, answers[0][2])


@dataclass(frozen=True, slots=True)
class _Work:
    port: int
    clients: Sequence[Client]  # one a connection
    ask: RequestFactory
    numbers: range
    seconds: float

    def requests(self) -> list[list[bytes]]:
        """By connection."""
        made: list[list[bytes]] = [[] for _ in self.clients]
        for place, number in enumerate(self.numbers):
            at = place % len(self.clients)
            made[at].append(raw(self.clients[at], self.ask(number)))
        return made


def raw(client: Client, ask: LoadRequest) -> bytes:
    """Encode the request as HTTP/1.1."""
    headers = {"Host": client.origin.partition("//")[2], "Accept": "*/*", **client.headers(ask.method, ask.target)}
    if ask.key:
        headers["Idempotency-Key"] = ask.key
    if ask.body:
        headers |= {"Content-Type": "application/json", "Content-Length": str(len(ask.body))}
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{ask.method} {ask.target} HTTP/1.1\r\n{lines}\r\n".encode() + ask.body


def _child(work: _Work, barrier: Any, pipe: Connection) -> None:
    try:
        requests = work.requests()
        barrier.wait()
        pipe.send(uvloop.run(_all(work, requests)))
    except Exception as error:  # noqa: BLE001 - every error is reported to the parent process
        pipe.send(f"{type(error).__name__}: {error}")
        barrier.abort()


async def _all(work: _Work, requests: list[list[bytes]]) -> tuple[list[float], float, int]:
    loop = asyncio.get_running_loop()
    end = time.perf_counter() + work.seconds
    connections = []
    for mine in requests:
        done = loop.create_future()
        protocol = _Connection(iter(mine), end, done)
        await loop.create_connection(lambda made=protocol: made, "127.0.0.1", work.port)  # type: ignore[misc]  # a protocol is what it gives
        connections.append(protocol)
    began = time.perf_counter()
    for connection in connections:
        connection.next()
    await asyncio.gather(*(connection.done for connection in connections))
    lasted = time.perf_counter() - began
    latencies = [one for connection in connections for one in connection.took]
    return latencies, lasted, max(connection.size for connection in connections)


class _Connection(asyncio.Protocol):
    """Sends its requests one after the other."""

    def __init__(self, requests: Iterator[bytes], end: float, done: asyncio.Future[None]) -> None:
        self.done = done
        self.took: list[float] = []
        self.size = 0
        self._requests = requests
        self._end = end
        self._buffer = b""
        self._began = 0.0

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(error or ConnectionError("the server closed the connection"))

    def next(self) -> None:
        request = next(self._requests, None)
        self._began = time.perf_counter()
        if request is None or self._began > self._end:
            self.done.set_result(None)
            self._transport.close()
        else:
            self._transport.write(request)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head = self._buffer.find(b"\r\n\r\n")
        if head < 0:
            return
        at = self._buffer.find(b"content-length: ", 0, head)
        length = int(self._buffer[at + 16 : self._buffer.index(b"\r\n", at)])
        if len(self._buffer) < head + 4 + length:
            return
        if self._buffer[9:10] != b"2":
            if not self.done.done():
                self.done.set_exception(RuntimeError(self._buffer[: head + 400].decode(errors="replace")))
            self._transport.close()
            return
        self.took.append(time.perf_counter() - self._began)
        self.size = max(self.size, length)
        self._buffer = b""
        self.next()
