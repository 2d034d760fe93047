"""The connections to other servers with which an isolated copy and a successor start."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

import google_crc32c
import pytest

from tests.support.sites.recovery import RecordedProgress
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.recover.conf_overrides import SEVERED
from threefold.recover.plan.targets import parse_target
from threefold.recover.postgresql_conf import effective
from threefold.recover.request import RecoveryRequest
from threefold.recover.server_settings import outbound_connections as connections
from threefold.recover.server_settings.original_server import Decision
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.recover.server_settings.server_files import ServerFiles

BEFORE = {"shared_preload_libraries": "pg_cron,auto_explain", "archive_command": "cp %p /archive/%f"}


def test_an_isolated_copy_has_no_outgoing_connections() -> None:
    notes = RecordedProgress()
    copy = OutboundConnections(notes, Decision(isolated=True, reason="the protected server answers at db:5432"))
    settings = copy.start_overrides(SEVERED, BEFORE, started=False)
    assert settings["max_logical_replication_workers"] == "0"
    assert settings["shared_preload_libraries"] == "auto_explain"
    assert settings["archive_mode"] == "off"
    assert [each.name for each in copy.disabled] == ["pg_cron", "archive_command", "*"]
    text = " ".join(notes.output)
    assert "the protected server answers at db:5432" in text
    assert "--production" in text
    assert "ALTER SYSTEM RESET max_logical_replication_workers" in text


def test_a_successor_keeps_archiving_and_replicates_from_no_server() -> None:
    notes = RecordedProgress()
    successor = OutboundConnections.of(None, SystemClock(), notes, production=True)
    settings = successor.start_overrides(SEVERED, BEFORE, started=True)
    assert not {"archive_mode", "archive_command", "max_logical_replication_workers"} & settings.keys()
    assert settings["primary_conninfo"] == ""
    assert not successor.isolated
    assert "--production was given" in notes.output[0]


def test_user_settings_do_not_start_the_workers_of_a_copy(tmp_path: Path) -> None:
    copy = OutboundConnections(RecordedProgress(), Decision(isolated=True, reason="the protected server answers"))
    chosen = {"max_logical_replication_workers": "8", "shared_preload_libraries": "pg_cron", "work_mem": "8MB"}
    (tmp_path / "global").mkdir()
    control = struct.pack("=QI", 7, 1800).ljust(292, b"\0")
    (tmp_path / "global" / "pg_control").write_bytes(control + struct.pack("=I", google_crc32c.value(control)))
    ServerFiles(tmp_path, RecordedProgress(), "false", chosen, copy).write(None)
    settings = effective(tmp_path)
    assert settings["max_logical_replication_workers"] == "0"
    assert settings["shared_preload_libraries"] == ""
    assert settings["work_mem"] == "8MB"
    copy._allow_workers(tmp_path / "postgresql.auto.conf")
    assert effective(tmp_path)["max_logical_replication_workers"] == "8"


async def test_a_copy_runs_without_workers_if_subscriptions_cannot_be_disabled(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def separate(*_: object) -> None:
        raise Unavailable("single-user mode failed")

    class Stopped:
        binaries = account = settings = port = before_exec = None
        data_dir = tmp_path
        runs = True

        async def stop(self, _: str) -> None:
            self.runs = False

        async def start(self) -> None:
            self.runs = True

    monkeypatch.setattr(connections, "separate", separate)
    notes, server = RecordedProgress(), Stopped()
    copy = OutboundConnections(notes, Decision(isolated=True, reason="the protected server answers"))
    any_server: Any = server
    await copy.separate(any_server)
    assert server.runs
    assert [each.name for each in copy.disabled] == ["*"]
    assert "single-user mode failed" in notes.output[0]


@pytest.mark.parametrize("production", [False, True])
@pytest.mark.parametrize("target", ["2027-01-02T10:00:00Z", "0/3000060", "name:a", "pin:a", "immediate", "latest"])
def test_an_earlier_moment_is_a_copy_unless_production_is_given(target: str, production: bool) -> None:
    as_of = "2027-01-02T10:00:00Z" if target == "latest" else ""
    request = RecoveryRequest(parse_target(target), Path("data"), production=production, stores_as_of=as_of)
    connections = OutboundConnections.of(
        None, SystemClock(), RecordedProgress(), production=production, looks_back=request.looks_back
    )
    assert connections.isolated is not production
