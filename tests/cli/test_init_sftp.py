"""What `threefold init` and `store repair` say after the usual mistakes with SFTP stores. With real OpenSSH."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.ports import free_port
from tests.support.storage.sftp_servers import SftpServer, openssh
from threefold.cli.init import database_dialog, from_stores
from threefold.cli.init.options import InitOptions
from threefold.cli.init.run import init
from threefold.cli.store.options import RepairOptions
from threefold.cli.store.run import repair
from threefold.health.checks.clock_check import ClockCheck
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.database_login import DatabaseLogin
from threefold.host.init.from_stores.given import given_stores
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.protect.leader.log_init import NewLog, open_or_create_log
from threefold.settings.sections.sections import load
from threefold.settings.store_markers import declare_empty
from threefold.storage.stores.sftp.sftp_program import VERSION
from threefold.upkeep.prune.store_clocks import policy_for_prune
from threefold.upkeep.scrub.scrub import Scrub, ScrubReport

pytestmark = pytest.mark.usefixtures("quick_passphrases")
Init = Callable[..., str]
WRONG_KEY = "&host_key=SHA256:uNiVztksCsDhcc0u9e8Bu+QXVUpKZ/DTMczCvj3tD2s"


@pytest.fixture(scope="module")
def server() -> Iterator[SftpServer]:
    with openssh() as running:
        yield running


@pytest.fixture
def urls(server: SftpServer, tmp_path: Path) -> list[str]:
    query = f"private_key={server.key_file}&host_key={server.host_key}"
    return [f"sftp://{server.user}@127.0.0.1:{server.port}{tmp_path}/S{number}?{query}" for number in "123"]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Init:
    monkeypatch.setattr(
        database_dialog, "login_of", lambda *_: DatabaseLogin("user=threefold dbname=crm", "secret", None)
    )

    def run(*stores: str, folder: str = "dr") -> str:
        init(InitOptions(folder=tmp_path / folder, database="crm", store=list(stores), port=free_port(3)))
        return " ".join(capsys.readouterr().out.split())

    return run


def test_a_wrong_host_key_and_a_second_address(run: Init, urls: list[str], tmp_path: Path, server: SftpServer) -> None:
    (tmp_path / "S2").mkdir()
    (tmp_path / "S3").symlink_to("S2")
    said = run(urls[0] + WRONG_KEY, *urls[1:])
    assert said.count("passes all tests") == 1
    assert "S2 and S3 have the same location" in said
    assert "another host key than the given one" in said
    assert "store repair S1 --declare-empty" in said

    config = tmp_path / "dr/threefold.toml"
    config.write_text(config.read_text().replace(WRONG_KEY.partition("=")[2], server.host_key))
    assert asyncio.run(declare_empty(load(config), "S1"))


@contextmanager
def _rented(hours_ahead: int = 0, version: int = VERSION) -> Iterator[str]:
    """The address of a server whose copy of threefold-sftp has this clock and this version."""
    with openssh(keeps=True) as server:
        program = server.home / "threefold-sftp"
        text = program.read_text().replace("time.time_ns()", f"(time.time_ns() + {hours_ahead} * HOUR)")
        program.write_text(text.replace(f"VERSION = {VERSION}", f"VERSION = {version}"))
        yield f"{server.url}/dr?private_key={server.key_file}&host_key={server.host_key}"


def test_a_wrong_clock_and_an_earlier_program_of_a_rented_server_are_named(run: Init, urls, tmp_path: Path) -> None:
    with _rented(version=1) as first, _rented(hours_ahead=-3) as second:
        said = run(first, second, urls[2])
        assert "The clock of S2 differs from this machine's by 3 h" in said
        assert "S1 runs an earlier version of threefold-sftp" in said
        assert said.count("clock of") == said.count("earlier version") == 1

        settings = load(tmp_path / "dr/threefold.toml")
        assert [each.id for each in asyncio.run(ClockCheck(settings, SystemClock()).check())] == ["clock/S2"]
        assert not asyncio.run(policy_for_prune(settings, SystemClock())).trusts_clock


def test_two_silent_stores_and_an_unknown_provider(run: Init, urls: list[str], tmp_path: Path) -> None:
    said = run(urls[0] + WRONG_KEY, f"s3://acme-dr?endpoint=http://127.0.0.1:{free_port()}&provider=amazn", urls[2])
    assert "S1 and S2 do not answer" in said
    assert not (tmp_path / "S3").exists()
    assert 'provider "amazn" (S2); known: aws-s3' in said


async def _create_log(given: RepairOptions) -> None:
    async with given.open("store") as parts:
        new = NewLog(7, 2**24, None)
        await open_or_create_log(parts.stores, parts.keyring, parts.clock, lambda *_, **__: None, new)


def test_an_existing_system_with_a_lost_folder(run: Init, urls: list[str], tmp_path: Path, monkeypatch) -> None:
    assert run(*urls).count("passes all tests") == 3
    given = RepairOptions(store="S2", config=tmp_path / "dr/threefold.toml")
    asyncio.run(_create_log(given))
    shutil.rmtree(tmp_path / "S2")

    said = run(*urls, folder="again")
    assert "with --from-stores instead of --database" in said
    assert "--declare-empty" not in said
    assert not (tmp_path / "S2").exists()

    report = ScrubReport("run", False, 0, {}, {}, [], {}, away={"S2": "no marker"})
    monkeypatch.setattr(Scrub, "repair", AsyncMock(return_value=report))  # a real one needs entries in the log
    with pytest.raises(Unavailable, match="S2 is not repaired") as failure:
        asyncio.run(repair(given))
    assert "store repair S2 --declare-empty" in failure.value.hint


def test_an_old_sheet_gets_the_remedy_for_a_new_host_key(urls: list[str]) -> None:
    read, unread = given_stores(urls[:2], Dialogue())
    with pytest.raises(Unavailable) as failure:
        from_stores._refuse_unread([read, unread], [Mock(given=read)], Mock(answering=[read.name]), [], Mock(file=None))
    assert "host_key=" in failure.value.hint
    assert failure.value.hint.endswith(f"give just {read.address}")
