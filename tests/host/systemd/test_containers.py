"""What can be checked of compose.yaml without a container. tests/system/containers runs it."""

from __future__ import annotations

from pathlib import Path

import yaml

from tests.support import ROOT
from tests.support.docs.grammar import problem


def test_the_command_line_accepts_the_commands_of_the_compose_file(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for service in yaml.safe_load((ROOT / "compose.yaml").read_text())["services"].values():
        assert not problem(service["command"])
