"""The state and the messages of a system whose work keeps failing while its stores are healthy, in simulated time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.monitoring.simulation import KEYRING, NAMES, Link, Node, World, world
from threefold.features.registered import FEATURES
from threefold.health.monitor.monitor_wiring import Monitors
from threefold.kernel.errors import BadInput
from threefold.settings.sections.sections import load
from threefold.storage.stores.health import HealthBook

__all__ = ["world"]

SETTINGS = (
    '[system]\nname = "crm"\ndsn = "host=127.0.0.1"\npassword = "file:absent"\n[keys]\nmaster = "file:key"\n'
    '[alerts]\nwebhook = "http://127.0.0.1:1"\n'
) + "".join(f'[[store]]\nname = "{name}"\nurl = "s3://bucket-{name.lower()}"\n' for name in NAMES)


class FailingProcess:
    """Restarts its work every 30 s, as ``--all`` does. The work raises ``error``, or else waits."""

    def __init__(self, world: World, folder: Path, process: str = "protect") -> None:
        (folder / "crm.toml").write_text(SETTINGS)
        self.error: Exception | None = BadInput("the primary rejected the password")
        self.open_stores = 0
        self._world, self._settings = world, load(folder / "crm.toml")
        self.task = asyncio.create_task(self._run(Monitors(process, self, FEATURES)))
        world.tasks.append(self.task)

    def publishing(self, samples, not_ready, system):
        self._samples, self.not_ready = samples, not_ready
        return nullcontext()

    def state(self) -> str:
        return next(each.labels["state"] for each in self._samples() if "state" in each.labels and each.value)

    @asynccontextmanager
    async def _opening(self) -> AsyncIterator[SimpleNamespace]:
        links = {name: Link(store) for name, store in self._world.stores.items()}
        self.open_stores += 1
        try:
            yield SimpleNamespace(stores=links, keyring=KEYRING, health=HealthBook(NAMES), clock=self._world.clock)
        finally:
            self.open_stores -= 1
            for link in links.values():
                link.cut = True

    async def _run(self, monitors: Monitors) -> None:
        async with monitors.system("crm") as on_failure:
            while True:
                try:
                    async with monitors.observing(self._settings, self._opening()):
                        await self._world.clock.sleep(0.5 if self.error else 10**6)
                        raise self.error
                except (BadInput, ValueError) as error:
                    on_failure(error)
                await self._world.clock.sleep(30)


@pytest.fixture(autouse=True)
def simulated_time(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("threefold.health.monitor.monitor_wiring.SystemClock", lambda: world.clock)


async def test_the_failing_server_and_a_sentinel_send_one_message(world: World, tmp_path: Path) -> None:
    server = FailingProcess(world, tmp_path)
    Node(world, leads=False)
    assert await world.after(300) == ["protection began"]
    assert server.open_stores == 1
    server.task.cancel()
    with suppress(asyncio.CancelledError):
        await server.task
    assert server.open_stores == 0


async def test_the_state_is_steady_and_names_the_error_while_it_lasts(world: World, tmp_path: Path) -> None:
    server = FailingProcess(world, tmp_path)
    await world.after(20)
    for _ in range(400):
        await world.after(0.25)
        assert server.state() == "unprotected"
        assert server.not_ready() == "the protection service failed: the primary rejected the password"
    server.error = ValueError("password=hunter2")
    await world.after(40)
    assert server.not_ready() == "the protection service failed: ValueError"
    server.error = None
    await world.after(70)
    assert server.not_ready() == "the protection service does not report"


@pytest.mark.parametrize("process", ["protect", "sentinel"])
async def test_a_failing_process_reports_the_leader_of_another(world: World, tmp_path: Path, process: str) -> None:
    Node(world, leads=True)
    failing = FailingProcess(world, tmp_path, process)
    assert await world.after(200) == []
    assert failing.state() in {"protected", "degraded"}
    assert "rejected the password" in failing.not_ready()
