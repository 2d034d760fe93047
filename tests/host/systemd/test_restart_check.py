"""`service restart` restarts nothing if a service would not start, judged by the variables of that service."""

import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from tests.support.service.command import write_secret
from tests.support.sites.settings_text import load_good
from threefold.cli.service import run
from threefold.cli.service.options import RestartOptions
from threefold.cli.store.new_key import _only_in_this_shell
from threefold.host.process_table import ProcessRole
from threefold.host.systemd import restart_check
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.systemd.systemctl import UnitState
from threefold.host.systemd.units import Runtime, unit_files
from threefold.kernel.errors import Refused
from threefold.settings.sections.sections import load

NEW_STORE = """
[[store]]
name = "S4"
url = "gs://new"
secret_access_key = "env:NEW_KEY"
replaces = "S3"
"""


def test_only_a_service_that_would_fail_prevents_the_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    load_good(tmp_path)
    (units := tmp_path / "units").mkdir()
    (service,) = system_services(read_folder(tmp_path), [ProcessRole.PROTECT], None)
    for name, text in unit_files(service, Runtime(Path("/usr/bin/python3"), "root", tmp_path, "json")).items():
        (units / name).write_text(text)
    config = tmp_path / "threefold.toml"
    config.write_text(config.read_text() + NEW_STORE)
    monkeypatch.setenv("NEW_KEY", "only in this shell")
    monkeypatch.setattr(run, "SYSTEM_UNITS", units)
    monkeypatch.setattr(run, "become_root", lambda: None)
    monkeypatch.setattr(run, "unit_states", lambda names: dict.fromkeys(names, UnitState("running", runs=True)))
    monkeypatch.setattr(run, "restart_in_turn", restarts := AsyncMock(return_value=[]))

    def restart(*, of_file: str = "", drop_in: str = "", of_systemd: str = "") -> None:
        def systemctl(verb: str, unit: str = "") -> str:
            return (units / unit).read_text() + drop_in if verb == "cat" else of_systemd

        write_secret(tmp_path / "threefold.env", f"THREEFOLD_PASSPHRASE=words\n{of_file}")
        monkeypatch.setattr(restart_check, "systemctl", systemctl)
        run.restart(RestartOptions(every=True))

    with pytest.raises(Refused, match="NEW_KEY is not set") as refused:
        restart(drop_in="MemoryMax=1G")
    assert restarts.await_count == 0
    assert "store replace S3" in refused.value.hint
    assert str(config) in refused.value.hint
    monkeypatch.setattr(restart_check, "SYSTEM_UNITS", units)  # that command then stores the shell's value
    assert _only_in_this_shell(config, load(config).store[-1]) == {"secret_access_key": "only in this shell"}

    monkeypatch.delenv("NEW_KEY")
    restart(of_file="NEW_KEY=x")
    restart(of_systemd="NEW_KEY=x")
    for line in ("Environment=NEW_KEY=x", "EnvironmentFile=/etc/keys", "LoadCredential=key", "ExecStart=/bin/wrapper"):
        restart(drop_in=line)
    assert restarts.await_count == 6

    if os.geteuid() == 0:  # the folder is closed to other users
        for unit in units.iterdir():
            unit.write_text(unit.read_text().replace("User=root", "User=nobody"))
        with pytest.raises(Refused, match="the user nobody cannot read"):
            restart(of_file="NEW_KEY=x")
        restart(of_file="NEW_KEY=x", drop_in="SupplementaryGroups=root")

    config.write_text("[system")
    with pytest.raises(Refused, match="nothing was restarted"):
        restart()
