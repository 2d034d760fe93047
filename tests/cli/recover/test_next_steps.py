"""The steps that `threefold recover` prints."""

from __future__ import annotations

from pathlib import Path

import pytest

from threefold.cli.recover.files import up_step
from threefold.supervisor.up_lock import hold_up_lock


def test_only_a_running_up_is_stopped_before_it_is_started(tmp_path: Path) -> None:
    with hold_up_lock(tmp_path, None):
        assert f"threefold down {tmp_path}; threefold up {tmp_path}" in up_step(tmp_path, "the database")
    assert "threefold down" not in up_step(tmp_path, "the database")


def test_the_image_names_the_command_of_the_sheet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    step = up_step(tmp_path, "the database")
    assert f"threefold up {tmp_path} --admin postgres" in step
    assert step.endswith("docker-compose.md:  docker compose up --detach db threefold threefold-guard")
