"""What `threefold down` says about the changes of the primary."""

import pytest

from tests.support.command_line import threefold
from threefold.cli.down import run
from threefold.cli.down.options import DownOptions
from threefold.cli.shared.output import Output
from threefold.cli.up.stopped import stop_report
from threefold.protect.guard.folder import Period
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.production.standing import ProductionRole
from threefold.settings.home import Home


@pytest.mark.parametrize("role", [None, ProductionRole.COPY, ProductionRole.REPLACED])
def test_only_production_is_told_that_no_change_is_lost(role, tmp_path, monkeypatch, capsys):
    folder = tmp_path / "dr"
    created = threefold("init", str(folder), THREEFOLD_PASSPHRASE="a passphrase of this test")
    assert created.returncode == 0, created.stderr
    guard_files(Home.at(folder).settings).keep_role(role, "primary", 0, "id")
    monkeypatch.setattr(run, "_stop_servers", lambda *_: ["protect"])

    run.down(DownOptions(folder=folder))
    assurance = "" if role else " No confirmed save is lost."
    assert capsys.readouterr().out.strip() == f"Stopped: protect.{assurance}"


def test_no_stop_says_that_no_change_is_lost_while_work_goes_on_unprotected(tmp_path, monkeypatch, capsys):
    created = threefold("init", str(tmp_path / "dr"), THREEFOLD_PASSPHRASE="a passphrase of this test")
    assert created.returncode == 0, created.stderr
    home = Home.at(tmp_path / "dr")
    guard_files(home.settings).keep_periods([Period("key", "2027-01-05T15:02:10+00:00", "two stores are away")])
    monkeypatch.setattr(run, "_stop_servers", lambda *_: ["protect"])

    run.down(DownOptions(folder=home.folder))
    assert capsys.readouterr().out.strip() == "Stopped: protect."
    assert stop_report(home, None, Output())[1] == ["Threefold is stopped."]
