"""How a system is run follows from its settings, the files that `init` and `up` leave, and the enabled units."""

from pathlib import Path

import pytest

from threefold.protect.leader.production_choice import standing_reason
from threefold.protect.production.standing import ProductionRole, Standing
from threefold.settings import deployment_reader
from threefold.settings.deployment import RESTART_UP, Deployment, Runner
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings, load

KEY_OF_INIT = "keys/master.key"
OWN_PRIMARY = 'data_dir = "primary"'


@pytest.fixture(autouse=True)
def _units_in_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployment_reader, "_STARTED_AT_BOOT", tmp_path)
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: True)


def system_in(folder: Path, *files: str, system: str = "", key: str = "key", name: str = "threefold.toml") -> Settings:
    text = f'[system]\nname = "crm"\ndsn = "host=db"\n{system}\n[keys]\nmaster = "file:{key}"\n'
    text += "".join(f'[[store]]\nname = "S{number}"\nurl = "s3://b{number}"\n' for number in (1, 2, 3))
    (folder / name).write_text(text)
    for file in files:
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(f"ExecStart=threefold up {folder}" if file.endswith(".service") else "")
    return load(folder / name)


@pytest.mark.parametrize(
    ("files", "runner"),
    [
        ((), Runner.BY_HAND),
        (("up.lock",), Runner.UP),
        (("up.lock", "threefold-guard@crm.service"), Runner.UP),
        (("up.lock", "threefold-protect@other.service"), Runner.UP),
        (("up.lock", "threefold-protect@crm.service"), Runner.SERVICES),
        (("up.lock", "threefold-up@crm.service"), Runner.SERVICES),
    ],
)
def test_what_starts_the_draas_server(tmp_path: Path, files: tuple[str, ...], runner: Runner) -> None:
    assert deployment_of(system_in(tmp_path, *files)).runner is runner


@pytest.mark.parametrize(
    ("system", "files", "is_owned"),
    [
        (OWN_PRIMARY, (), True),  # before the first `up`, or after the loss of the database
        ("", ("primary/PG_VERSION", "secrets/postgres.password"), True),
        ("", ("primary/PG_VERSION",), False),  # an existing database that was recovered there
        ("", ("secrets/postgres.password",), False),
        ('data_dir = "/var/lib/postgresql/primary"', (), False),
    ],
)
def test_who_owns_the_database(tmp_path: Path, system: str, files: tuple[str, ...], is_owned: bool) -> None:
    assert deployment_of(system_in(tmp_path, *files, system=system)).ownership.owns_primary is is_owned


@pytest.mark.parametrize(
    ("files", "options", "expected"),
    [
        ((), {"key": KEY_OF_INIT}, True),
        (("schedule.json",), {}, True),
        (("up.lock",), {}, False),  # `up --stores-only` beside a `threefold protect`
        ((), {"key": KEY_OF_INIT, "system": OWN_PRIMARY}, False),
        ((), {"key": KEY_OF_INIT, "name": "crm.toml"}, False),
    ],
)
def test_when_up_protects_an_existing_database(
    tmp_path: Path, files: tuple[str, ...], options: dict[str, str], expected: bool
) -> None:
    assert deployment_of(system_in(tmp_path, *files, **options)).up_protects_existing_database is expected


def test_up_is_not_proposed_for_other_settings_in_its_folder(tmp_path: Path) -> None:
    assert deployment_of(system_in(tmp_path, "up.lock")).up_command == f"threefold up {tmp_path}"
    assert deployment_of(system_in(tmp_path, name="crm.toml")).up_command == ""


def test_a_restart_of_up_does_not_reach_a_sentinel() -> None:
    deployment = Deployment("crm", Path("/srv/crm"), up_has_started=True)
    assert deployment.restart_advice() == RESTART_UP
    assert deployment.restart_advice("sentinel") == "restart `threefold sentinel`"


@pytest.mark.parametrize(("files", "can_detach"), [((), True), (("primary/x", "secrets/postgres.password"), False)])
def test_a_copy_is_told_to_detach_only_if_down_accepts_that(
    tmp_path: Path, files: tuple[str, ...], can_detach: bool
) -> None:
    settings = system_in(tmp_path, "up.lock", *files, system=f'data_dir = "{tmp_path}/primary"')
    remedy = standing_reason(Standing(ProductionRole.COPY), None, settings).remedy
    assert ("--release --drop-slot" in remedy) is can_detach
