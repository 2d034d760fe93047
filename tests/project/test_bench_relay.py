"""The relay of the benchmarks adds latency in both directions, keeps the throughput, and simulates failures."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import IO, Any, cast

import pytest

from tests.support import ROOT
from tests.support.waiting import delay_thread
from threefold.host.init.create import free_ports

_MEGABYTE = bytes(1 << 20)


class _Relay:
    def __init__(self, target: int) -> None:
        (self.port,) = free_ports(1)
        command = [sys.executable, "-m", "bench.relay", f"{self.port}:{target}"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT)
        self._wait_for_reply()

    def configure(self, **options: Any) -> None:
        stdin = cast("IO[bytes]", self.process.stdin)
        stdin.write(json.dumps(options).encode() + b"\n")
        stdin.flush()
        self._wait_for_reply()

    def _wait_for_reply(self) -> None:
        assert cast("IO[bytes]", self.process.stdout).readline()

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), timeout=5)


@pytest.fixture
def relay() -> Iterator[_Relay]:
    """A relay to an echo server."""
    server = socket.create_server(("127.0.0.1", 0))

    def echo(client: socket.socket) -> None:
        with client:
            while data := client.recv(1 << 20):
                client.sendall(data)

    def serve() -> None:
        while True:
            try:
                client = server.accept()[0]
            except OSError:
                return
            threading.Thread(target=echo, args=(client,), daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()
    made = _Relay(server.getsockname()[1])
    yield made
    made.process.communicate()
    server.shutdown(socket.SHUT_RDWR)
    server.close()


def _round_trip(client: socket.socket, data: bytes) -> float:
    """The seconds until all data has been echoed."""
    began = time.monotonic()
    sender = threading.Thread(target=client.sendall, args=(data,))
    sender.start()
    received = bytearray()
    while len(received) < len(data):
        piece = client.recv(1 << 20)
        assert piece
        received += piece
    sender.join()
    assert received == data
    return time.monotonic() - began


def test_latency_is_added_in_both_directions(relay: _Relay) -> None:
    relay.configure(delay=0.05)
    with relay.connect() as client:
        assert all(_round_trip(client, b"hello") >= 0.1 for _ in range(3))


def test_latency_does_not_limit_the_throughput(relay: _Relay) -> None:
    relay.configure(delay=0.05)
    with relay.connect() as client:
        # If each piece waited for the previous one, 64 of them would take at least 6.4 s.
        assert _round_trip(client, 64 * _MEGABYTE) < 5


def test_a_rate_limits_the_throughput(relay: _Relay) -> None:
    relay.configure(rate=10 * len(_MEGABYTE))
    with relay.connect() as client:
        assert _round_trip(client, 2 * _MEGABYTE) >= 0.2


def test_a_black_hole_accepts_data_and_never_answers(relay: _Relay) -> None:
    with relay.connect() as before:
        _round_trip(before, b"hello")
        relay.configure(hole=True)
        with relay.connect() as client:
            for each in (before, client):
                each.settimeout(0.3)
                each.sendall(_MEGABYTE)
                with pytest.raises(TimeoutError):
                    each.recv(1)
        relay.configure()
        before.settimeout(5)
        assert before.recv(1) == b""  # data was lost, so the connection is closed
    with relay.connect() as client:
        _round_trip(client, b"hello")


def test_every_request_gets_the_configured_status(relay: _Relay) -> None:
    relay.configure(answer=503)
    with relay.connect() as client:
        for _ in range(2):
            client.sendall(b"PUT /b/k HTTP/1.1\r\nContent-Length: 5\r\n\r\nhe")
            delay_thread(0.05)
            client.sendall(b"llo")
            response = b""
            while b"</Error>" not in response:
                response += client.recv(65536)
            assert response.startswith(b"HTTP/1.1 503 ")
