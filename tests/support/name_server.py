"""The fixture `name_server`, which replaces the system's resolver for the names of a test."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from tests.support.waiting import Polls
from threefold.kernel.network import resolver

_NAMES = {"store.test", "localhost"}


@dataclass
class NameServer:
    """Each name has the ``addresses``. A lookup waits until ``answers`` is set, and then raises ``error``, if any."""

    addresses: list[str] = field(default_factory=lambda: ["127.0.0.1"])
    answers: threading.Event = field(default_factory=threading.Event)
    error: int = 0


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server, real = NameServer(), socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        if host not in _NAMES or options.get("flags", 0) & socket.AI_NUMERICHOST:
            return real(host, *arguments, **options)
        server.answers.wait()
        if server.error:
            raise socket.gaierror(server.error, "no address")
        return [each for address in server.addresses for each in real(address, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    server.answers.set()
    yield server
    server.answers.set()
    for _ in Polls("the end of the lookups, which the next test would share"):
        if not any(query[0] in _NAMES for query in resolver._running.copy()):
            break
