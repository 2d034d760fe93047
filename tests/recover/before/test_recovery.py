"""Every address of the protected server is tried, and an unresponsive name server causes no delay."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest

from tests.support.waiting import HANG_S
from threefold.recover.before import first_questions as protected_server
from threefold.recover.before.first_questions import _each_host, _of_host


async def test_a_host_without_an_address_does_not_hide_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: Any, **__: Any) -> list[Any]:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    hosts = _each_host("host=127.0.0.1,gone,/run/pg port=5433,5434,5435 user=a")
    found = [await _of_host(each) for each in hosts]
    assert found == [["host=127.0.0.1 port=5433"], [], ["host=/run/pg port=5435"]]


async def test_an_unresponsive_name_server_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    threads: list[threading.Thread] = []

    def silent(*_: Any, **__: Any) -> list[Any]:
        threads.append(threading.current_thread())
        released.wait()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    monkeypatch.setattr(protected_server, "_TIMEOUT_S", 0.05)
    try:
        async with asyncio.timeout(HANG_S):
            assert await _of_host("host=db.example port=5432") == []
        assert [thread.daemon for thread in threads] == [True]  # a daemon thread does not keep the process running
    finally:
        released.set()
