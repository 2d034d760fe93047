"""Which changes of a system's files make a reload of ``--all`` stop its work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import pytest

from tests.support.service.command import write_secret
from tests.support.sites.protect_process import until
from threefold.host.serving.many_systems import Supervisor
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring

SETTINGS = '[system]\nname = "crm"\ndsn = "host=127.0.0.1"\n[keys]\nmaster = "file:key"\n' + "".join(
    f'[[store]]\nname = "S{n}"\nurl = "s3://bucket{n}"\nendpoint = "https://127.0.0.1:1"\n'
    'access_key_id = "file:id"\nsecret_access_key = "file:secret"\n'
    for n in range(3)
)
NO_KEY_FILE = ("file:key", "file:typo")
NO_WRAPPED_KEY = ("[keys]", '[keys]\nwrapped = "file:typo"')
NO_ENDPOINT = ('endpoint = "https://127.0.0.1:1"\n', "")


class System:
    """A supervised system whose work only counts its starts."""

    def __init__(self, folder: Path) -> None:
        self.file, self.starts, self.events = folder / "crm.toml", 0, []
        self._reload = asyncio.Event()

    @asynccontextmanager
    async def running(self, text: str) -> AsyncIterator[None]:
        self.file.write_text(text)
        stop = asyncio.Event()
        supervisor = Supervisor(lambda: {"crm": self.file}, self._work, lambda _: nullcontext(print), SystemClock())
        task = asyncio.create_task(supervisor.run(stop=stop, reload=self._reload))
        try:
            await self._until_read()
            yield
        finally:
            stop.set()
            await task

    async def reload(self, text: str) -> None:
        self.file.write_text(text)
        self.events.clear()
        self._reload.set()
        await self._until_read()

    async def _until_read(self) -> None:
        await until(lambda: "settings files read" in self.events, "the reload")

    async def _work(self, _settings, _file, stop: asyncio.Event) -> None:
        self.starts += 1
        await stop.wait()


@pytest.fixture
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> System:
    for name in ("id", "secret"):
        write_secret(tmp_path / name, "not a certificate")
    write_secret(tmp_path / "key", keyfile.encode(Keyring(bytes(32))))
    made = System(tmp_path)
    monkeypatch.setenv("THREEFOLD_PASSPHRASE", "replaces the key file")
    monkeypatch.setattr("threefold.host.serving.many_systems.log_event", lambda event, **_: made.events.append(event))
    return made


@pytest.mark.parametrize(
    "change",
    [NO_KEY_FILE, NO_WRAPPED_KEY, NO_ENDPOINT, ('name = "S2"', 'name = "S2"\nca_file = "id"')],
    ids=["key file", "wrapped key", "endpoint", "ca_file"],
)
async def test_unusable_settings_stop_nothing(system: System, change: tuple[str, str]) -> None:
    async with system.running(SETTINGS):
        await system.reload(SETTINGS.replace(*change))
        assert system.starts == 1
        assert "cannot use the changed settings: the previous ones stay in use" in system.events


@pytest.mark.parametrize("lacking", [NO_KEY_FILE, NO_WRAPPED_KEY], ids=["key file", "wrapped key"])
async def test_a_system_that_started_without_a_key_file_still_reloads(system: System, lacking: tuple[str, str]) -> None:
    text = SETTINGS.replace(*lacking)
    async with system.running(text):
        await system.reload(text.replace(*NO_ENDPOINT))
        assert system.starts == 1
        write_secret(system.file.with_name("secret"), "another")
        await system.reload(text)
        assert system.starts == 2
