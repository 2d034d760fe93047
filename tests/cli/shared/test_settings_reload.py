"""A running process uses changed settings if they are valid and different."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from threefold.cli.shared.settings_reload import SettingsReload
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.settings.sections.sections import Settings, load

pytestmark = pytest.mark.usefixtures("virtual_time")

STORE = """
[[store]]
name = "{name}"
url = "s3://b/{name}"
access_key_id = "env:K"
secret_access_key = "env:S"
"""
FILE = """
[system]
name = "crm"
dsn = "host={host} user=t dbname=postgres"
[keys]
master = "file:master.key"
"""


def text(host: str) -> str:
    return FILE.format(host=host) + "".join(STORE.format(name=name) for name in ("S1", "S2", "S3"))


class Process:
    def __init__(self, folder: Path) -> None:
        self.path = folder / "threefold.toml"
        self.path.write_text(text("one"))
        self.first = load(self.path)
        self.logged: list[tuple[str, dict[str, Any]]] = []
        self.idle = True
        self.reload = SettingsReload(self.path, self.usable, SystemClock(), self.report)

    def usable(self, found: Settings) -> None:
        if "host=unusable" in found.system.dsn:
            raise BadInput("that cannot be used", hint="use another one")

    def report(self, event: str, *, level: str = "info", **facts: Any) -> None:
        self.logged.append((level, {"event": event, **facts}))

    async def changed(self) -> Settings:
        return await asyncio.wait_for(self.reload.wait(self.first, lambda: self.idle), 60)


async def test_changed_settings_are_used_when_the_process_is_idle(tmp_path: Path) -> None:
    process = Process(tmp_path)
    with pytest.raises(TimeoutError):
        await process.changed()
    process.path.write_text(text("two"))
    process.idle = False
    with pytest.raises(TimeoutError):
        await process.changed()
    process.idle = True
    assert "host=two" in (await process.changed()).system.dsn


@pytest.mark.parametrize(
    ("broken", "reason"),
    [
        ("[system", "not valid TOML"),
        (text("two").replace("dsn", "dns"), "unknown key system.dns"),
        (text("unusable"), "cannot be used"),
    ],
)
async def test_an_invalid_file_is_logged_once_and_the_next_one_is_used(
    tmp_path: Path, broken: str, reason: str
) -> None:
    process = Process(tmp_path)
    process.path.write_text(broken)
    with pytest.raises(TimeoutError):
        await process.changed()
    ((level, facts),) = process.logged
    assert level == "error"
    assert reason in facts["reason"]
    process.path.unlink()
    with pytest.raises(TimeoutError):  # a briefly missing file is not a change
        await process.changed()
    process.path.write_text(text("two"))
    assert "host=two" in (await process.changed()).system.dsn
    assert len(process.logged) == 2


async def test_a_new_comment_is_not_a_change(tmp_path: Path) -> None:
    process = Process(tmp_path)
    process.path.write_text(f"# as before\n{text('one')}")
    with pytest.raises(TimeoutError):
        await process.changed()
    assert process.logged == []
