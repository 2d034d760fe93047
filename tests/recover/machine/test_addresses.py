"""Addresses and ports that PostgreSQL cannot use are refused before a recovery begins."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from threefold.kernel.errors import BadInput
from threefold.postgres.binaries import ServerAccount
from threefold.recover.machine.first_checks import check_addresses

USER = ServerAccount("postgres", 1000, 1000)


def settings(port: int, listen: str = "127.0.0.1", sockets: str = "") -> dict[str, str]:
    return {"port": str(port), "listen_addresses": listen, "unix_socket_directories": sockets}


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_a_port_in_use_is_refused(family: int) -> None:
    address = "127.0.0.1" if family == socket.AF_INET else "::1"
    with socket.socket(family) as other:
        try:
            other.bind((address, 0))
        except OSError:
            pytest.skip("this machine has no IPv6")
        port = other.getsockname()[1]
        other.listen()
        for listen in (address, f"127.0.0.2, {address}", "*"):
            with pytest.raises(BadInput, match=f"port {port} is in use"):
                check_addresses(settings(port, listen), USER)
    check_addresses(settings(port, address), USER)


def test_invalid_ports_and_addresses_are_refused() -> None:
    for port in (0, 65536, -1):
        with pytest.raises(BadInput, match="not a port"):
            check_addresses(settings(port), USER)
    with pytest.raises(BadInput, match="this machine does not have the address"):
        check_addresses(settings(40123, "192.0.2.1"), USER)


def test_a_port_below_1024_is_refused_without_privileges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("threefold.recover.machine.first_checks._first_unprivileged", lambda: 1024)
    with pytest.raises(BadInput, match="port 443 is reserved"):
        check_addresses(settings(443), USER)


def test_a_used_unix_socket_is_refused_and_a_stale_one_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / ".s.PGSQL.5432"
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        other.listen()
        with pytest.raises(BadInput, match="port 5432 is in use"):
            check_addresses(settings(5432, "", str(tmp_path)), USER)
    check_addresses(settings(5432, "", str(tmp_path)), USER)
