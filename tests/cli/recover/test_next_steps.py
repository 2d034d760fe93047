"""The steps that `threefold recover` prints."""

from __future__ import annotations

from pathlib import Path

import pytest

from threefold.cli.recover.recovered_files import up_step
from threefold.host.up.up_lock import hold_up_lock
from threefold.settings.sections.sections import load_tables


def _step(folder: Path) -> str:
    stores = [{"name": f"S{n}", "url": f"s3://bucket{n}"} for n in (1, 2, 3)]
    tables = {"system": {"name": "crm", "dsn": "host=pg"}, "keys": {"master": "file:none"}, "store": stores}
    return up_step(load_tables(folder / "threefold.toml", tables), "the database", "odoo")


def test_only_a_running_up_is_stopped_before_it_is_started(tmp_path: Path) -> None:
    with hold_up_lock(tmp_path, None):
        assert f"threefold down {tmp_path}; threefold up {tmp_path}" in _step(tmp_path)
    assert "threefold down" not in _step(tmp_path)


def test_the_image_names_the_command_of_the_sheet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    step = _step(tmp_path)
    assert f"threefold up {tmp_path} --admin odoo" in step
    assert step.endswith("docker-compose.md:  docker compose up --detach pg threefold threefold-guard")
