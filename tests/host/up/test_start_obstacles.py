"""`threefold up` checks ports, folders and secrets first, and reports all problems with hints in one message."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path

import pytest

from threefold.host.init.create import create_home, random_ports
from threefold.host.init.ports import port_problem
from threefold.host.up.start_obstacles import (
    Listener,
    StartObstacle,
    obstacles,
    port_obstacles,
    refusal,
    running_obstacle,
)
from threefold.kernel.errors import BadInput, Refused
from threefold.settings.home import Home

pytestmark = pytest.mark.usefixtures("quick_passphrases")


@pytest.fixture
def home(tmp_path: Path) -> Home:
    for folder in (tmp_path, *tmp_path.parents[:2]):
        folder.chmod(0o755)  # PostgreSQL's user needs access
    create_home(tmp_path / "crm", ports=random_ports())
    return Home.at(tmp_path / "crm")


def _own(found: list[StartObstacle]) -> list[StartObstacle]:
    """As root, PostgreSQL's user cannot reach the folder of pytest."""
    return [each for each in found if "user cannot reach" not in each.text]


def _texts(home: Home) -> str:
    # If root runs the tests, PostgreSQL's user may have no access to pytest's folders.
    return "\n".join(f"{each.text} ({each.hint})" for each in obstacles(home) if "cannot reach" not in each.text)


def test_a_new_folder_has_no_problems(home: Home) -> None:
    assert _texts(home) == ""


def test_every_used_port_is_reported(home: Home) -> None:
    crm = home.settings.crm
    assert crm is not None
    addresses = [home.address(home.settings.store[1]), crm.listen, f"127.0.0.1:{home.primary_port}"]
    others = [socket.create_server(("127.0.0.1", int(each.rpartition(":")[2]))) for each in addresses]
    try:
        found = [each for each in obstacles(home) if "is in use" in each.text]
        assert sorted(each.text.split(", where ")[1].split(" has")[0] for each in found) == [
            "PostgreSQL",
            "S2",
            "the CRM",
        ]
        assert all(f"process {os.getpid()}" in each.text for each in found)
        assert isinstance(refusal(found), Refused)
    finally:
        for each in others:
            each.close()
    assert _texts(home) == ""


def test_a_port_that_is_used_on_ipv6_only_is_reported(home: Home) -> None:
    crm = home.settings.crm
    assert crm is not None
    try:
        other = socket.create_server(("::1", int(crm.listen.rpartition(":")[2])), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with other:
        assert "is in use at ::1" in _texts(home)


def test_problems_with_secrets_and_folders_are_reported_together(home: Home) -> None:
    (home.folder / "secrets/S2.secret").unlink()
    (home.folder / "secrets/S1.secret").chmod(0o644)
    shutil.rmtree(home.folder / "log")
    (home.folder / "log").touch()
    home.primary.mkdir()
    (home.primary / "notes.txt").touch()
    texts = _texts(home)
    for part in ("S2.secret", "other users may read", "log cannot be written", "holds no database"):
        assert part in texts


def test_a_missing_wrapped_key_and_a_dangling_link_are_reported_before_the_start(home: Home) -> None:
    (home.folder / "keys/master.wrapped").unlink()
    (home.folder / "run").rmdir()
    (home.folder / "run").symlink_to("elsewhere/run")
    link, key = _own(obstacles(home))
    assert ("run cannot be written" in link.text, "master.wrapped" in key.text) == (True, True)


def test_an_empty_folder_of_a_store_is_a_lost_disk(home: Home) -> None:
    home.storage("S2").rename(home.folder / "lost")
    home.storage("S2").mkdir()
    with pytest.raises(BadInput, match="S2 is missing or empty"):
        Home.at(home.folder)
    assert _own(obstacles(Home.at(home.folder, new_store="S2"), new_store="S2")) == []


def test_duplicate_and_invalid_addresses_are_reported() -> None:
    found = port_obstacles([Listener("S1", "127.0.0.1:9101", "a"), Listener("the CRM", "127.0.0.1:9101", "b")])
    assert [each.text for each in found] == ["S1 and the CRM have the same address, 127.0.0.1:9101"]
    assert "1 to 65535" in port_problem("127.0.0.1", 0)
    assert "1 to 65535" in port_problem("127.0.0.1", 70000)
    assert port_problem("192.0.2.1", 9999) == "is not an address of this machine"


def test_one_error_lists_all_problems() -> None:
    assert refusal([]) is None
    one = refusal([StartObstacle("a is missing", "make a")])
    assert isinstance(one, BadInput)
    assert (one.message, one.hint) == ("a is missing", "make a")
    both = refusal([StartObstacle("a is missing", "make a"), *running_obstacle("/crm", ["S1 (process 7)"])])
    assert isinstance(both, Refused)
    assert "1. a is missing\n  2. servers of /crm are already running: S1 (process 7)" in both.message
    assert "2. threefold down /crm" in both.hint
