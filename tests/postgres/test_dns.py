"""Host names of a connection string are resolved in a thread, which does not delay the end of the process."""

from __future__ import annotations

import subprocess
import sys

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.waiting import HANG_S
from threefold.kernel.errors import Unavailable
from threefold.postgres import dns
from threefold.postgres.dns import with_addresses

_UNRESPONSIVE = """
import asyncio, socket, time
from threefold.postgres.dns import with_addresses
socket.getaddrinfo = lambda *_, **__: time.sleep(3600)
async def main():
    async with asyncio.timeout(0.1):
        await with_addresses("host=db.example dbname=postgres")
try: asyncio.run(main())
except TimeoutError: print("given up")
"""


async def test_each_address_of_a_name_gets_an_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {"one.example": ["192.0.2.1", "192.0.2.2"]}
    monkeypatch.setattr(
        dns.socket, "getaddrinfo", lambda host, *_, **__: [(0, 0, 0, "", (each, 0)) for each in addresses.get(host, [])]
    )
    found = conninfo_to_dict(await with_addresses("host=one.example,192.0.2.9,/run/pg port=5432,5433,5434 user=app"))
    assert found["host"] == "one.example,one.example,192.0.2.9,/run/pg"
    assert found["hostaddr"] == "192.0.2.1,192.0.2.2,,"
    assert found["port"] == "5432,5432,5433,5434"
    with pytest.raises(Unavailable):
        await with_addresses("host=other.example")
    for untouched in ("host=127.0.0.1", "dbname=postgres", "host=/run/pg", "host=one.example hostaddr=192.0.2.7"):
        assert await with_addresses(untouched) == untouched


def test_an_unresponsive_name_server_does_not_delay_the_exit() -> None:
    done = subprocess.run(
        [sys.executable, "-c", _UNRESPONSIVE], capture_output=True, text=True, timeout=HANG_S, check=True
    )
    assert done.stdout == "given up\n"
