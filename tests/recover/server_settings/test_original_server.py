"""Whether the protected server still works, and which of its settings an isolated copy must not have."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

import pytest

from threefold.kernel.clock import SystemClock
from threefold.recover.point.protected_server import LeaderReport, ProtectedServer
from threefold.recover.server_settings.original_server import SILENCE_S, decide, decide_again, sign_of_life
from threefold.recover.server_settings.outbound_connections import libraries_kept, switched_off


class InstantClock(SystemClock):
    """A clock whose `sleep` returns immediately and moves the time."""

    def __init__(self) -> None:
        super().__init__()
        self.at = 0.0

    def monotonic(self) -> float:
        return self.at

    async def sleep(self, seconds: float) -> None:
        self.at += seconds


def protected_server(address: str, reports: Sequence[int | None]) -> ProtectedServer:
    remaining = list(reports)

    async def answering() -> str:
        return address

    async def last_report() -> LeaderReport | None:
        number = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        # The leader's clock is a year behind.
        return None if number is None else LeaderReport((1, number), datetime(2025, 1, 1, tzinfo=UTC), streaming=True)

    return ProtectedServer(last_report, answering)


@pytest.mark.parametrize(
    ("address", "reports", "isolated", "reason"),
    [
        ("db1:5432", [7], True, "answers at db1:5432"),
        ("", [7, 7, 8], True, "still reports"),
        ("", [7], False, "stopped reporting"),
        ("", [7, None], False, "stopped reporting"),
        ("", [None], True, "do not show"),
        ("", [None, 7], False, "stopped reporting"),
        ("", [7, 3, 7], False, "stopped reporting"),
        ("", [7, 3, 8], True, "still reports"),
    ],
)
async def test_the_copy_is_isolated_unless_server_and_leader_are_silent(
    address: str, reports: Sequence[int | None], isolated: bool, reason: str
) -> None:
    clock = InstantClock()
    decision = await decide(protected_server(address, reports), clock)
    assert decision.isolated is isolated
    assert reason in decision.reason
    assert clock.at >= SILENCE_S or isolated


@pytest.mark.parametrize(
    ("address", "number", "isolated"), [("", 7, False), ("db1:5432", 7, True), ("", 8, True), ("", None, False)]
)
async def test_the_copy_is_isolated_if_the_server_returns_during_the_restore(
    address: str, number: int | None, isolated: bool
) -> None:
    lost = await decide(protected_server("", [7]), InstantClock())
    assert not lost.isolated
    assert (await decide_again(lost, protected_server(address, [number]))).isolated is isolated


def test_libraries_that_open_connections_are_removed() -> None:
    preloaded = 'pg_stat_statements, $libdir/pg_cron.so,"pg_net",auto_explain'
    assert libraries_kept(preloaded) == "pg_stat_statements,auto_explain"
    found = {
        each.name: each.enable
        for each in switched_off({"shared_preload_libraries": preloaded, "archive_command": "scp %p x:"})
    }
    assert found.keys() == {"pg_cron", "pg_net", "archive_command"}
    assert "'pg_stat_statements', '$libdir/pg_cron.so', 'pg_net', 'auto_explain'" in found["pg_cron"]
    assert "scp" not in found["archive_command"]  # the command may contain a password
    assert not list(switched_off({"archive_command": ""}))


@pytest.mark.parametrize(
    ("address", "reports", "sign"),
    [
        ("db:5432", [1], "answers at db:5432"),
        ("", [1, 1, 2], "still receives"),
        ("", [None], "do not show"),
        ("", [1], ""),
    ],
)
async def test_only_a_silent_original_counts_as_lost(address: str, reports: list[int | None], sign: str) -> None:
    found = await sign_of_life(protected_server(address, reports), InstantClock())
    assert sign in found
    assert bool(found) == bool(sign)
