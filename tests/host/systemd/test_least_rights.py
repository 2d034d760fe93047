"""The services of root's folder run as the user threefold, and root keeps only what starts PostgreSQL."""

import os
from pathlib import Path

import pytest

from tests.support.service.command import threefold
from tests.support.sites.settings_text import load_good
from threefold.host.systemd.unit_folder import InstalledUnit, installed_units
from threefold.host.systemd.units import values_of

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the folder has to belong to root")


def _install(place: Path, *options: str) -> dict[str, InstalledUnit]:
    for name in ("dr", "uploads", "units"):
        (place / name).mkdir(exist_ok=True)
    load_good(place / "dr")
    with (place / "dr/threefold.toml").open("a") as settings:
        settings.write(f'\n[[files]]\nname = "uploads"\npath = "{place}/uploads"\n')
    done = threefold("service", "install", place / "dr", "--unit-dir", place / "units", *options)
    assert done.code == 0, done
    units = [unit for unit in installed_units(place / "units") if unit.name.endswith(".service")]
    return {unit.name.removeprefix("threefold-").partition("@")[0]: unit for unit in units}


def test_each_service_has_only_the_rights_of_its_job(tmp_path: Path) -> None:
    units = _install(tmp_path)
    assert {name for name, unit in units.items() if unit.user != "threefold"} == {"drill", "console-jobs"}
    rights = {name: set(values_of(unit.text, "AmbientCapabilities")) for name, unit in units.items()}
    assert rights["protect"] == rights["files"] == rights["snapshot"] == {"CAP_DAC_READ_SEARCH"}
    assert "CAP_SETUID" not in rights["console"]

    writable = values_of(units["console"].text, "ReadWritePaths")
    assert f"-{tmp_path}/uploads" in writable
    assert not [
        path for path in writable if "threefold-root" in path or "postgresql" in path or path == f"-{tmp_path}/dr"
    ]
    given = {word for unit in units.values() for word in values_of(unit.text, "ExecStartPre") if str(tmp_path) in word}
    assert given == {f"{tmp_path}/dr/{name}" for name in ("console", "guard", "records-audit.jsonl")}


def test_root_can_still_be_chosen(tmp_path: Path) -> None:
    units = _install(tmp_path, "--user", "root")
    assert {unit.user for unit in units.values()} == {"root"}
    assert "console-jobs" not in units
