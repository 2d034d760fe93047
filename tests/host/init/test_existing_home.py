"""What `threefold up` runs for the folder of an existing database."""

import asyncio
import re
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import until
from threefold.cli.shared.existing_database import after_stop
from threefold.cli.shared.options import KeyOptions
from threefold.host.init.create import create_home, random_ports
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.postgres_setup.primary_steps import CommitSettings
from threefold.host.up import stack as stack_module
from threefold.host.up.file_agents import local_agents
from threefold.host.up.flow import start_agents
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.start_obstacles import obstacles
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.protect import components
from threefold.settings import deployment_reader
from threefold.settings.home import Home

pytestmark = pytest.mark.usefixtures("quick_passphrases")


def _existing_home(folder: Path) -> Home:
    """Settings as a person would edit them."""
    config = create_home(folder, ports=random_ports()).folder / "threefold.toml"
    config.write_text(re.sub(r"(?m)^data_dir.*\n", "", config.read_text().partition("[recovery]")[0]))
    return Home.at(folder)


def _set(name: str, path: Path | str, standby: str = "threefold_files") -> str:
    return f'[[files]]\nname = "{name}"\npath = "{path}"\nstandby = "{standby}"\n'


def test_only_stores_of_this_machine_are_served_and_a_lost_one_stops_nothing(tmp_path: Path) -> None:
    home = _existing_home(tmp_path / "crm")
    home.config.write_text(home.config.read_text().replace(home.settings.store[0].endpoint or "", "https://s3.example"))
    shutil.rmtree(home.storage("S2"))
    home = Home.at(home.folder)
    assert (home.owns_primary, [store.name for store in home.local_stores]) == (False, ["S2", "S3"])
    assert obstacles(home) == []
    with pytest.raises(BadInput, match="no store S1 on this machine"):
        Home.at(home.folder, new_store="S1")


def test_commits_wait_for_stopped_stores_even_if_a_draas_server_runs(tmp_path: Path) -> None:
    class Streaming(ExistingPrimary):
        async def commits(self) -> CommitSettings:
            return CommitSettings("threefold", "on", frozenset({"threefold"}))

    facts, lines = asyncio.run(after_stop(_existing_home(tmp_path / "crm"), Streaming("user=threefold")))
    assert facts == {"commits_wait": True}
    assert "for S1, S2, S3" in lines[0]


def test_an_agent_starts_unasked_only_where_its_files_are(tmp_path: Path) -> None:
    home = _existing_home(tmp_path / "crm")
    base = home.config.read_text()

    def agents(sets: str, *chosen: str) -> list[str]:
        home.config.write_text(base + sets)
        return local_agents(Home.at(home.folder).settings, chosen)

    two_hosts = _set("a", tmp_path) + _set("b", tmp_path, "threefold_files_b")
    assert agents(_set("a", tmp_path / "elsewhere")) == []
    assert agents(_set("a", "s3://bucket")) == agents(two_hosts) == ["threefold_files"]
    assert agents(two_hosts, "threefold_files_b") == ["threefold_files_b"]
    assert agents(two_hosts, "none") == []
    with pytest.raises(BadInput, match="standby name c"):
        agents(two_hosts, "c")


async def test_an_agent_starts_when_its_path_appears(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home, kept, lines = await asyncio.to_thread(_existing_home, tmp_path / "crm"), list[str](), list[str]()
    home.config.write_text(home.config.read_text() + _set("a", tmp_path / "volume"))

    async def keep(_: object, name: str, *__: Any) -> None:
        kept.append(name)

    monkeypatch.setattr(stack_module.Stack, "keep", keep)
    monkeypatch.setattr(stack_module, "_PATH_POLL_S", 0.01)
    stack = stack_module.Stack(Home.at(home.folder), SystemClock(), lambda *_: None)
    try:
        assert await start_agents(stack, (), RestartCallbacks(lines.append, lines.append)) == kept == []
        (tmp_path / "volume").mkdir()
        await until(lambda: kept == ["files"], "the agent starts")
        assert lines[-1] == "starting the files agent threefold_files"
    finally:
        await stack.stop()


def test_the_settings_and_secrets_start_the_stores_of_a_new_machine(tmp_path: Path) -> None:
    home = _existing_home(tmp_path / "crm")
    home.storage("S1").rename(tmp_path / "disk")
    for lost in ("storage", "keys"):
        shutil.rmtree(home.folder / lost)
    home.config.write_text(home.config.read_text().replace('name = "S1"', 'name = "S1"\nfolder = "../disk"'))
    home = Home.at(home.folder)
    home.link_stores()
    assert (home.has_storage("S1"), obstacles(home, stores_only=True)) == (True, [])
    (key,) = obstacles(home)
    assert "--stores-only` runs, restore it with the passphrase: threefold keys export" in key.hint


@pytest.mark.parametrize(("has_services", "command"), [(False, "up {} --stores-only"), (True, "service install {}")])
async def test_an_unreachable_local_store_has_the_command_that_starts_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_services: bool, command: str
) -> None:
    home = await asyncio.to_thread(_existing_home, tmp_path / "crm")
    monkeypatch.setattr(deployment_reader, "_STARTED_AT_BOOT", tmp_path)
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: has_services)
    unit = tmp_path / f"threefold-protect@{home.settings.system.name}.service"
    unit.write_text(f"ExecStart=threefold protect --config {home.config}")
    monkeypatch.setattr(components, "open_parts", lambda *_, **__: nullcontext())
    with pytest.raises(Unavailable) as caught:
        async with KeyOptions(config=home.config).open("list"):
            raise Unavailable("cannot list snapshots/ on S3 (S3 cannot be reached)", hint="check the network")
    assert f"threefold {command.format(home.folder)};" in caught.value.hint
