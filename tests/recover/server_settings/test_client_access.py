"""Which access rules admit no client on the recovery's machine."""

from __future__ import annotations

import pytest

from threefold.recover.server_settings.client_access import may_admit

LOOPBACK = {"listen_addresses": "127.0.0.1", "unix_socket_directories": ""}
SOCKET, TLS, OPEN = {"unix_socket_directories": "/run/postgresql"}, {"ssl": "on"}, {"listen_addresses": "*"}


@pytest.mark.parametrize(
    ("rules", "cure"),
    [
        ("hostssl all all all scram-sha-256", TLS),
        ("local all all trust  # host all all all trust", SOCKET),
        ("host all all 10.0.0.0/8 md5", OPEN),
        ("host all all 10.0.0.0 255.0.0.0 md5", OPEN),
        ("host all all ::1/128 md5", {"listen_addresses": "localhost"}),
        ("hostnossl all all all reject\nhost all all all md5", TLS),
        ("host all all 127.0.0.0/8 reject\nhost all all all md5", OPEN),
        ("host replication all all md5\nlocal all root peer", SOCKET),
    ],
)
def test_rules_that_need_what_the_machine_lacks(rules: str, cure: dict[str, str]) -> None:
    assert not may_admit(rules, LOOPBACK)
    assert may_admit(rules, LOOPBACK | cure)


@pytest.mark.parametrize("rules", ["", "local all no-such-user peer", "hostssl all all all cert"])
def test_rules_that_nobody_can_pass(rules: str) -> None:
    assert not may_admit(rules, LOOPBACK | SOCKET | TLS)


@pytest.mark.parametrize(
    "rules",
    [
        "include more.conf",
        "host all all samenet md5",
        "host all all app.example md5",
        "host all o'brien all md5",
        'host "my shop" all \\\n 127.0.0.1/32 md5',
        "host all guest all reject\nhost all all 127.0.0.1 255.255.255.255 md5",
    ],
)
def test_a_rule_that_may_match_counts_as_open(rules: str) -> None:
    assert may_admit(rules, LOOPBACK)
