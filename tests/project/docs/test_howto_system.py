"""The how-to pages about a system that runs: one of `threefold up`, with its CRM, is used for all of them."""

from __future__ import annotations

import json
import re
import shutil
from typing import Any

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import UP, Terminal, Typed, terminal
from tests.support.ports import free_port
from tests.support.processes import until
from tests.support.waiting import midday_zone
from threefold.settings.home import Home


class System:
    """What `threefold up crm` runs."""

    def __init__(self, shell: Terminal, up: Typed) -> None:
        self.shell = shell
        self.up = up
        self.home = Home.at(shell.home / "crm")

    def guide(self, page: str, **words: str) -> Guide:
        return Guide(page, self.shell, {"/etc/threefold.toml": "crm/threefold.toml", **words})

    async def result(self, command: str) -> dict[str, Any]:
        """Of a command with --json."""
        typed = await self.shell.run(f"{command} --json")
        assert typed.code == 0, typed.output
        lines = [json.loads(line) for line in typed.output.splitlines() if line.startswith("{")]
        return dict(next(line for line in lines if line["type"] == "result"))

    async def remove(self, folder: str) -> None:
        """A recovered server, and its folder."""
        place = self.shell.home / folder
        await self.shell.run(f"kill -INT $(head -1 {place}/postmaster.pid)")
        await until(lambda: not (place / "postmaster.pid").exists(), f"end of the server in {place}")
        shutil.rmtree(place)


@pytest.mark.slow
async def test_pages_about_a_running_system() -> None:
    async with terminal() as shell:
        words = {"init crm": f"init crm --port {free_port(10)}", "threefold up": f"TZ={midday_zone()} threefold up"}
        guide = Guide("docs/howto/run-the-crm.md", shell, words)
        system = System(shell, await guide.start(UP))
        await guide.rest()
        for page in (_monitor, _operate, _recover, _keys, _locks):
            await page(system)
        assert (await shell.run("threefold down")).code == 0
        assert await system.up.ended() == 0


async def _monitor(system: System) -> None:
    async def protected() -> bool:
        return (await system.shell.run("threefold status --check")).code == 0

    await until(protected, "protection")
    guide = system.guide("docs/howto/monitor-the-protection.md")
    for _ in range(4):
        await guide.run()
    watcher = await guide.start("watching for mass changes")
    assert await watcher.interrupt() == 0
    await guide.rest()
    guide = system.guide("docs/howto/set-up-two-sites.md#run-a-sentinel")
    for _ in range(2):
        sentinel = await guide.start("PostgreSQL at this-machine")
        assert await sentinel.interrupt() == 0
    await guide.rest()


async def _operate(system: System) -> None:
    for page in (
        "docs/howto/know-the-cost.md",
        "docs/howto/scrub-and-repair.md",
        "docs/howto/prune-old-snapshots.md",
        "docs/howto/stores/README.md",
    ):
        await system.guide(page).rest()


async def _recover(system: System) -> None:
    system.shell.variable("PGPASSWORD", system.home.secret("postgres.password"))
    now = await system.shell.run(f"psql -h 127.0.0.1 -p {system.home.primary_port} -U postgres -Atc 'SELECT now()'")
    primary = {
        "2026-11-22T10:15:00Z": f'"{now.output.strip()}"',
        "db1.example": f"127.0.0.1 -p {system.home.primary_port}",
    }
    guide = system.guide("docs/howto/recover-an-earlier-moment.md", **primary)
    await guide.to("psql -h 127.0.0.1")
    assert re.search(r"^COPY [1-9]", await guide.run(), re.MULTILINE)
    await guide.rest()
    assert not (system.shell.home / "srv/before").exists()


async def _keys(system: System) -> None:
    """The key file is gone in the first part, as on a new machine."""
    (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", system.up.output)
    (system.shell.home / "phrase").write_text(passphrase)
    shares = system.shell.home / "mnt/stick"
    shares.mkdir()
    await system.shell.run("threefold keys split --to .")
    _name_shares(system, ".")
    guide = system.guide("docs/howto/keep-the-key.md")
    key = system.home.folder / "keys/master.key"
    key.rename(key.with_suffix(".away"))
    for _ in range(2):
        await guide.run()
        await system.remove("srv/crm")
    key.with_suffix(".away").rename(key)
    await guide.to("threefold keys verify")
    _name_shares(system, "mnt/stick")
    await guide.rest()


def _name_shares(system: System, folder: str) -> None:
    """After the people who get them."""
    files = sorted((system.shell.home / folder).glob("crm-*.share"))
    for name, file in zip(("anna", "bilal", "carla"), files, strict=True):
        file.replace(system.shell.home / f"{name}.share")


async def _locks(system: System) -> None:
    config = system.home.config
    config.write_text(config.read_text() + '\n[locks]\nperiod = "30d"\n')
    points = await system.result("threefold list")
    snapshot = points["snapshots"][-1]
    known = {"0/3000000": snapshot["stop"], "20261130T081738Z-663024fa": snapshot["id"]}
    guide = system.guide("docs/howto/survive-an-attack.md#retention-locks", **known)
    await guide.to("threefold check")
    assert "locked: deletion refused" in await guide.run()
    await guide.rest()
    await system.remove("srv/crm")
