"""`threefold status` suggests `threefold up` if that runs the servers and is stopped."""

from pathlib import Path

import pytest

from threefold.cli.status.run import up_is_stopped
from threefold.host.up.up_lock import hold_up_lock
from threefold.settings import deployment_reader
from threefold.settings.sections.sections import Settings, load

STORES = ("S1", "S2", "S3")


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    text = '[system]\nname = "crm"\ndsn = "host=db"\n[keys]\nmaster = "file:key"\n'
    text += "".join(f'[[store]]\nname = "{name}"\nurl = "s3://{name.lower()}"\n' for name in STORES)
    (tmp_path / "threefold.toml").write_text(text)
    return load(tmp_path / "threefold.toml")


def test_up_is_suggested_only_for_its_own_folder_while_it_is_stopped(tmp_path: Path, settings: Settings) -> None:
    assert not up_is_stopped(settings)  # the stores are not in the folder
    for name in STORES:
        (tmp_path / "storage" / name).mkdir(parents=True)
    assert up_is_stopped(settings)
    with hold_up_lock(tmp_path, None):
        assert not up_is_stopped(settings)
    assert up_is_stopped(settings)


@pytest.mark.parametrize(("role", "runs_up"), [("protect", False), ("up", True)])
def test_up_is_not_blamed_after_services_have_replaced_it(
    tmp_path: Path, settings: Settings, monkeypatch: pytest.MonkeyPatch, role: str, runs_up: bool
) -> None:
    monkeypatch.setattr(deployment_reader, "_STARTED_AT_BOOT", tmp_path)
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: True)
    (tmp_path / "storage/S1").mkdir(parents=True)
    (tmp_path / f"threefold-{role}@crm.service").write_text(f"ExecStart=threefold {role} {tmp_path}")
    assert up_is_stopped(settings) is runs_up
