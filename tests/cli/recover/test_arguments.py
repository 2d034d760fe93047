"""How `threefold recover` checks and passes on its arguments."""

from __future__ import annotations

import asyncio
import signal
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.waiting import forever
from threefold.cli.recover import run as command
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.shared.options import KeyOptions
from threefold.host.recovering import recovery_steps
from threefold.host.recovering.patroni_bootstrap import private_server
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError
from threefold.postgres.binaries import find_binaries
from threefold.settings.deployment import Deployment


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The arguments of the recovery, which a stub replaces."""
    passed: dict[str, Any] = {}

    @asynccontextmanager
    async def parts(*_: Any) -> Any:
        yield SimpleNamespace(stores={}, keyring=None, clock=None, binaries=None, settings=None)

    async def recover(request: Any, **_: Any) -> None:
        passed["request"] = request
        raise NotFound("no snapshot")

    async def no_damage(*_: Any, **__: Any) -> None:
        return None

    monkeypatch.setattr(command, "find_damage", no_damage)
    settings = SimpleNamespace(files=(), source=None, system=SimpleNamespace(as_of=None, accept=()))
    monkeypatch.setattr(KeyOptions, "settings", settings)
    monkeypatch.setattr(KeyOptions, "open", parts)
    monkeypatch.setattr(recovery_steps, "recover_now", recover)
    monkeypatch.setattr(recovery_steps, "system_id", lambda _parts: "test")
    monkeypatch.setattr(
        "threefold.host.recovering.recovery_steps.deployment_of", lambda _settings: Deployment("test", Path())
    )
    return passed


@pytest.mark.parametrize("options", [{"accept_loss": True}, {"reuse": True, "wal_dir": Path("wal")}])
async def test_options_that_conflict_about_reuse_are_refused(
    received: dict[str, Any], tmp_path: Path, options: Any
) -> None:
    with pytest.raises(BadInput, match="--reuse"):
        await command.recover_step(RecoverOptions(into=tmp_path, **options))


@pytest.mark.parametrize("other", [{"start": False}, {"production": False}, {"no_files": True}])
async def test_files_follow_only_a_started_successor(received: dict[str, Any], tmp_path: Path, other: Any) -> None:
    options = {"into": tmp_path, "start": True, "production": True, "files_later": True} | other
    with pytest.raises(BadInput, match="cannot use --files-later"):
        await command.recover_step(RecoverOptions(**options))


async def test_a_folder_takes_one_recovery_at_a_time(
    received: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = RecoverOptions(into=tmp_path, as_json=True)

    async def start_another(*_: Any, **__: Any) -> None:
        patch.undo()
        await command.recover_step(options)

    with monkeypatch.context() as patch:
        patch.setattr(recovery_steps, "recover_now", start_another)
        with pytest.raises(Refused, match="another recovery"):
            await command.recover_step(options)
    with pytest.raises(NotFound):
        await command.recover_step(options)


async def test_given_settings_are_passed_to_the_recovered_server(received: dict[str, Any], tmp_path: Path) -> None:
    """This makes a recovery possible if this machine lacks a library or certificate."""
    with pytest.raises(NotFound):
        await command.recover_step(
            RecoverOptions(into=tmp_path, start=True, setting=["ssl=off", "shared_preload_libraries="], as_json=True)
        )
    assert received["request"].start.settings == {"ssl": "off", "shared_preload_libraries": ""}


@pytest.mark.parametrize(("start", "setting"), [(False, "ssl=off"), (True, "ssl"), (True, "=off")])
async def test_invalid_and_unused_settings_are_refused(
    received: dict[str, Any], tmp_path: Path, start: bool, setting: str
) -> None:
    with pytest.raises(BadInput):
        await command.recover_step(RecoverOptions(into=tmp_path, start=start, setting=[setting]))
    assert received == {}


async def test_patronis_method_has_a_private_server_and_no_files(received: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(NotFound):
        await command.recover_step(RecoverOptions(datadir=tmp_path, setting=["port=1"], as_json=True))
    request = received["request"]
    assert (request.into, request.files) == (tmp_path, False)
    assert request.start.listening["listen_addresses"] == ""
    assert request.start.chosen == {"port": "1"}
    assert not request.start.socket_dir.exists()


@pytest.mark.parametrize("other", [{"start": True}, {"into": Path("/srv")}, {"port": 5433}])
async def test_patronis_method_excludes_another_folder_or_port(
    received: dict[str, Any], tmp_path: Path, other: dict[str, Any]
) -> None:
    with pytest.raises(BadInput, match="--datadir excludes"):
        await command.recover_step(RecoverOptions(datadir=tmp_path, **other))
    assert received == {}


async def test_sigterm_ends_patronis_method_with_an_error() -> None:
    async def cancelled() -> None:
        with private_server(find_binaries, {}):
            signal.raise_signal(signal.SIGTERM)
            await forever()

    with pytest.raises(ThreefoldError, match="SIGTERM"):
        await asyncio.create_task(cancelled())
