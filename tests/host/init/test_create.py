"""`threefold init --port`: the ports are free and different, and the settings contain them."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import free_port
from threefold.host.init.create import building, create_home, free_ports, ports_with
from threefold.kernel.errors import BadInput, Refused
from threefold.settings.home import Home
from threefold.settings.sections.sections import load
from threefold.upkeep.prune.prune_wiring import policy_of

pytestmark = pytest.mark.usefixtures("quick_passphrases")


def test_the_other_ports_follow_the_crms_and_skip_used_ones(tmp_path: Path) -> None:
    crm = free_port(10)
    with socket.socket() as other:
        other.bind(("127.0.0.1", crm + 1))
        other.listen()
        ports = ports_with(crm)
        taken = other.getsockname()[1]
    all_ports = [ports.crm, ports.primary, *ports.stores, ports.recovery, ports.records, ports.plan, ports.console]
    assert ports.crm == crm
    assert len(set(all_ports)) == 9
    assert taken not in all_ports
    home = Home.at(create_home(tmp_path / "crm", ports=ports).folder)
    assert home.settings.crm is not None
    assert home.settings.crm.public_url == f"http://localhost:{crm}"
    assert home.primary_port == ports.primary


def test_a_random_port_waits_for_its_server() -> None:
    ports = free_ports(50)
    for _ in range(5000):
        with socket.socket() as other:
            other.bind(("127.0.0.1", 0))
            assert other.getsockname()[1] not in ports
    assert len(set(ports)) == 50
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()


def test_only_the_crm_gets_a_port_below_1024() -> None:
    try:
        ports = ports_with(81)
    except BadInput as error:
        assert "reserved for root" in error.message  # noqa: PT017 - only root may use the port
        return
    assert ports.crm == 81
    assert min(ports.primary, *ports.stores, ports.recovery) >= 1024


@pytest.mark.parametrize("port", [0, -1, 65536, 65535])
def test_invalid_ports_are_refused(port: int) -> None:
    with pytest.raises(BadInput) as error:
        ports_with(port)
    assert "--port" in error.value.hint


def test_the_hint_for_a_used_port_names_a_free_one() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(BadInput, match=f"port {port} is in use") as error:
            ports_with(port)
    ports_with(int(error.value.hint.split()[-1]))


def test_only_a_new_system_gives_up_the_log_between_old_copies(tmp_path: Path) -> None:
    create_home(tmp_path / "crm")
    config = tmp_path / "crm/threefold.toml"
    assert not policy_of(load(config)).log_between_copies
    config.write_text(config.read_text().replace("log_between_copies", "#"))
    assert policy_of(load(config)).log_between_copies


def test_an_existing_folder_is_refused(tmp_path: Path) -> None:
    create_home(tmp_path / "crm")
    with pytest.raises(Refused, match="is not empty") as error:
        create_home(tmp_path / "crm")
    assert f"threefold up {tmp_path / 'crm'}" in error.value.hint


def test_the_keys_of_a_killed_command_are_removed_and_those_of_a_running_one_stay(tmp_path):
    script = "import os, sys, pathlib; from threefold.host.init.create import building\n"
    script += "with building(pathlib.Path(sys.argv[1]), None): os._exit(9)"
    assert subprocess.run([sys.executable, "-c", script, tmp_path / "dr"], check=False).returncode == 9
    (abandoned,) = tmp_path.iterdir()
    (own := tmp_path / ".dr-20270101").mkdir()

    with pytest.raises(BadInput, match="meanwhile"), building(tmp_path / "dr", None) as running:  # noqa: PT012
        with building(tmp_path / "dr", None):
            pass
        assert (abandoned.exists(), running.exists()) == (False, True)
    assert sorted(tmp_path.iterdir()) == [own, tmp_path / "dr"]
