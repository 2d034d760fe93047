"""`threefold up` runs the `records` processes for a new folder, and starts a folder of release 0.1 without them."""

from __future__ import annotations

import re
import socket
from pathlib import Path

import pytest

from threefold.host.init.create import create_home, random_ports
from threefold.host.process_table import ProcessRole, roles_under_up
from threefold.host.up.start_obstacles import obstacles
from threefold.kernel.errors import BadInput
from threefold.settings.home import Home

pytestmark = pytest.mark.usefixtures("quick_passphrases")


def test_the_settings_decide_which_records_processes_run(tmp_path: Path) -> None:
    created = create_home(tmp_path / "crm", ports=random_ports())
    home = Home.at(created.folder)
    assert {ProcessRole.RECORDS, ProcessRole.WATCH} <= set(roles_under_up(home))
    (home.folder / "secrets/records.token").unlink()
    with socket.create_server(("127.0.0.1", created.ports.records)):
        assert len(_records_obstacles(home)) == 2
        _remove(home, r"^records_url.*\n")
        with pytest.raises(BadInput, match="required together"):
            Home.at(home.folder)
        _remove(home, r"^records_token.*\n")
        old = Home.at(home.folder)
        assert {ProcessRole.RECORDS, ProcessRole.WATCH}.isdisjoint(roles_under_up(old))
        assert _records_obstacles(old) == []


def test_a_folder_without_a_plan_section_needs_no_port_for_it(tmp_path: Path) -> None:
    created = create_home(tmp_path / "crm", ports=random_ports())
    home = Home.at(created.folder)
    with socket.create_server(("127.0.0.1", created.ports.plan)):
        assert home.serves_plan
        assert [each for each in obstacles(home) if "listen in [plan]" in each.hint]
        _remove(home, r"^\[plan\].*\nlisten.*\n")
        old = Home.at(home.folder)
        assert not old.serves_plan
        assert not [each for each in obstacles(old) if "[plan]" in each.hint]


def _remove(home: Home, pattern: str) -> None:
    home.config.write_text(re.sub(pattern, "", home.config.read_text(), flags=re.MULTILINE))


def _records_obstacles(home: Home) -> list[str]:
    return [each.text for each in obstacles(home) if re.search(r"records service|records\.token", each.text)]
