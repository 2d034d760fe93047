"""The units that `threefold service install` writes, and the mistakes that it finds before."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.monitoring.scraping import HOW_TO
from tests.support.postgres.cluster import folder
from tests.support.service.command import Done, threefold, write_secret
from threefold.health.checks import earlier_units
from threefold.host.systemd import account
from threefold.host.systemd.system_settings import VARIABLES_FILE
from threefold.host.systemd.unit_folder import correct_units, delete_units, installed_units
from threefold.host.systemd.units import Runtime, Service, targets_dir_of, unit_files, values_of, variables_of
from threefold.kernel.errors import BadInput
from threefold.kernel.process.unit_rights import HEADER

WARM = '[recovery]\nstandby = "warm"\ndata_dir = "standby/data"\n'
CRM = '[crm]\ndsn = "dbname=crm"\nrecords_url = "http://127.0.0.1:1"\nrecords_token = "file:token"\n'
SOURCE = '[source]\ndsn = "host=managed dbname=app"\n'
FILES = '[[files]]\nname = "uploads"\npath = "."\n'


class Systems:
    def __init__(self, home: Path) -> None:
        self.folder, self.units, self.state = home / '50%h $HOME "it\'s" é [x]', home / "units", home / "state"
        self.folder.mkdir()

    def add(self, name: str = "crm", more: str = "", variables: str = "PASSWORD='hunter2'\n") -> None:
        text = f'[system]\nname = "{name}"\ndsn = "host=db"\npassword = "env:PASSWORD"\n[keys]\nmaster = "file:key"\n'
        text += "".join(f'[[store]]\nname = "S{n}"\nurl = "s3://bucket{n}"\n' for n in range(3))
        (self.folder / f"{name}.toml").write_text(text + more)
        write_secret(self.folder / f"{name}.env", variables)

    def install(self, *arguments: str) -> Done:
        options = ["--unit-dir", self.units, "--state-dir", self.state]
        shell = {"THREEFOLD_SYSTEMS_DIR": str(self.folder), "PASSWORD": "services do not get this"}
        return threefold("service", "install", *arguments, *options, **shell)

    def changes(self, *arguments: str) -> dict[str, str]:
        return {each["unit"]: each["change"] for each in self.install(*arguments, "--json").result["units"]}

    def values(self, unit: str, key: str) -> list[str]:
        return values_of((self.units / f"threefold-{unit}.service").read_text(), key)


@pytest.fixture
def systems(tmp_path: Path) -> Systems:
    return Systems(tmp_path)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_every_unit_and_reads_its_paths(systems: Systems) -> None:
    systems.add(more=WARM + CRM + SOURCE + "[plan]\n" + FILES)
    for arguments in (["crm"], ["crm", "--role", "watch,sentinel"], ["--all", "--role", "protect,sentinel"]):
        assert systems.changes(*arguments)
    keys = write_secret(systems.folder / "keys", f"id hunter2{'s' * 32}")
    storage = ["s1", "--data", systems.folder / "s1", "--credentials", keys, "--listen", "127.0.0.1:443"]
    assert threefold("service", "install-storage", *storage, "--unit-dir", systems.units).code == 0
    files = sorted(systems.units.iterdir())
    assert len(files) == 23
    assert not any("hunter2" in file.read_text() for file in files)

    done = subprocess.run(["systemd-analyze", "verify", *files], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "threefold" in line]) == (0, [])
    standby = ["systemd-analyze", "verify", systems.units / "threefold-standby@crm.service"]
    debug = {**os.environ, "SYSTEMD_LOG_LEVEL": "debug"}
    parsed = subprocess.run(standby, env=debug, capture_output=True, text=True, check=True).stdout
    for fact in ("Type: notify", "Restart: always", "KillMode: process", "User: threefold", "ProtectSystem: strict"):
        assert fact in parsed
    assert "After: network-online.target" in parsed
    assert f"RequiresMountsFor: {systems.folder}/standby " in parsed
    assert f" -{systems.folder}/standby " in parsed


def test_a_dry_run_writes_nothing_and_a_second_run_changes_only_what_differs(systems: Systems) -> None:
    systems.add()
    assert "[Service]\nExecStart=" in systems.install("crm", "--dry-run").stdout
    assert not systems.units.exists()
    assert list(systems.changes("crm").values()) == ["new"] * 11
    systems.add(more='[failover]\nwithout_quorum = "spool"\n')
    changed = [unit for unit, change in systems.changes("crm").items() if change != "unchanged"]
    assert changed == ["threefold-protect@crm.service"]
    writable = {f"-{systems.folder}/spool", f"-{systems.state}", f"-{systems.state}-metrics"}
    assert set(systems.values("protect@crm", "ReadWritePaths")) == writable


def test_a_daily_timer_starts_due_drills_and_the_plan_is_served(systems: Systems) -> None:
    systems.add(more='[drill]\nwork_dir = "copy"\n[plan]\n')
    systems.changes("crm")
    assert "drill run --if-due --config" in " ".join(systems.values("drill@crm", "ExecStart"))
    assert "OnCalendar=*-*-* 01:00" in (systems.units / "threefold-drill@crm.timer").read_text()
    assert systems.values("drill@crm", "Restart") == []  # the command decides when to repeat a failed drill
    writable = set(systems.values("drill@crm", "ReadWritePaths"))
    assert {f"-{systems.folder}/drills/crm", f"-{systems.folder}/copy"} <= writable
    assert "plan serve --config" in " ".join(systems.values("plan@crm", "ExecStart"))


def test_the_jobs_of_the_console_can_write_and_its_databases_outlive_it(systems: Systems) -> None:
    systems.add(more='[recovery]\ndata_dir = "site/data"\n')
    assert "For the console's links:  threefold console --config" in systems.install("crm").stdout
    assert systems.values("console@crm", "KillMode") == ["process"]
    names = ("console-crm", "site", "drills/crm", "records-audit.jsonl")
    assert {f"-{systems.folder}/{name}" for name in names} <= set(systems.values("console@crm", "ReadWritePaths"))

    systems.add(more='[recovery]\ndata_dir = "data"\n[console]\nfolder = "/var/lib/threefold/own"\n')
    assert f"THREEFOLD_CONSOLE__FOLDER={systems.state}/own threefold console" in systems.install("crm").stdout
    assert f"THREEFOLD_CONSOLE__FOLDER={systems.state}/own" in systems.values("console@crm", "Environment")
    assert f"-{systems.folder}" not in systems.values("console@crm", "ReadWritePaths")


@pytest.mark.parametrize(
    ("more", "created"),
    [
        ('[recovery]\ndata_dir = "site/data"\n' + FILES + 'recovery_path = "copies/uploads"\n', {"site", "copies"}),
        ('[recovery]\ndata_dir = "data"\n' + FILES, {"data", "data.files"}),
        (FILES, set()),
    ],
)
def test_the_folders_for_a_recovery_in_the_console_are_created(systems: Systems, more: str, created: set[str]) -> None:
    """systemd ignores a missing path in ReadWritePaths=, so the console could not create it later."""
    systems.add(more=more)
    new = {Path(each) for each in systems.install("crm", "--role", "console", "--json").result["new_folders"]}
    always = {"console-crm", "drills", "guard"}
    assert {each.name for each in new if each.parent == systems.folder} - always == created
    writable = set(systems.values("console@crm", "ReadWritePaths"))
    assert {f"-{systems.folder}/{name}" for name in created} <= writable
    assert f"-{systems.folder}" not in writable
    production = systems.state.with_name(f"recovered-by-{systems.state.name}")
    assert (production in new, f"-{production}" in writable) == (True, True)


@pytest.mark.parametrize(("host", "is_created"), [("127.0.0.1", True), ("db", False)])
def test_the_primarys_folder_is_prepared_only_on_its_host(systems: Systems, host: str, is_created: bool) -> None:
    systems.add(variables=f"PASSWORD=x\nTHREEFOLD_SYSTEM__LISTEN={host}:5432\nTHREEFOLD_SYSTEM__DATA_DIR=pg/main\n")
    new = systems.install("crm", "--role", "console", "--json").result["new_folders"]
    assert [each for each in new if "/pg" in each] == [f"{systems.folder}/pg"] * is_created


def test_the_files_agent_is_installed_where_the_files_are_and_can_only_read(systems: Systems) -> None:
    systems.add(more=WARM + FILES.replace('"."', '"uploads"') + 'recovery_path = "copies/uploads"\n')
    assert "threefold-files@crm.service" not in systems.changes("crm")
    assert f"-{systems.folder}/copies" in systems.values("standby@crm", "ReadWritePaths")
    assert systems.values("drill@crm", "RestrictNamespaces") == ["user", "mnt"]
    assert "--agent: threefold_files" in systems.install("crm", "--role", "files").stderr
    (systems.folder / "uploads").mkdir()
    systems.changes("crm", "--role", "console")
    assert f"-{systems.folder}/uploads" in systems.values("console@crm", "ReadWritePaths")
    assert list(systems.changes("crm", "--role", "files")) == [
        "threefold-files@crm.service",
        "threefold-files-bridge@crm.service",
    ]
    assert systems.values("files@crm", "ExecStart")[-2:] == ["--standby", "threefold_files"]
    assert systems.values("files@crm", "AmbientCapabilities") == ["CAP_DAC_READ_SEARCH"]
    assert systems.values("files@crm", "ReadWritePaths") == [f"-{systems.state}/tmp"]
    assert systems.values("files@crm", "RequiresMountsFor") == []
    limit, script = systems.state.parent / "limit", systems.values("files@crm", "ExecStartPre")[-1].replace("$$", "$")
    for before, after in (("8192\n", "1048576\n"), ("2000000\n", "2000000\n")):
        limit.write_text(before)
        subprocess.run(["sh", "-c", script.replace("/proc/sys/fs/inotify/max_user_watches", str(limit))], check=True)
        assert limit.read_text() == after


@pytest.mark.parametrize("user", ["threefold", "postgres"])
def test_the_targets_of_each_user_are_printed_and_in_the_documented_configuration(systems: Systems, user: str) -> None:
    systems.add()
    options = ["--user", user, "--unit-dir", systems.units]
    done = threefold("service", "install", "crm", *options, THREEFOLD_SYSTEMS_DIR=str(systems.folder))
    targets = f"{targets_dir_of((systems.units / 'threefold-protect@crm.service').read_text())}/*.json"
    assert targets in done.stdout
    assert targets in HOW_TO.read_text().split("```yaml\n")[1].split("```")[0]


def test_all_systems_share_one_draas_server(systems: Systems) -> None:
    systems.add()
    systems.add("shop", WARM)
    systems.changes("crm")
    assert systems.install("--all", "--json").result["replaced"] == [
        "threefold-console@crm.service",
        "threefold-protect-bridge@crm.service",
        "threefold-protect@crm.service",
    ]
    assert systems.values("console-all", "ExecStart")[-2:] == ["console", "--all"]
    assert systems.values("console-all", "ExecReload") == []  # SIGHUP would end it
    writable = {f"-{systems.folder}/{name}" for name in ("console", "standby", "drills/crm", "drills/shop")}
    assert writable <= set(systems.values("console-all", "ReadWritePaths"))
    assert "THREEFOLD_AGENT_SERVICES=shop" in systems.values("protect-all", "Environment")
    assert systems.values("standby@shop", "KillMode") == systems.values("protect-all", "KillMode") == ["process"]
    assert "hint: to add a system: threefold service install --all" in systems.install("shop").stderr
    systems.add("shop", variables="PASSWORD=another")
    assert "PASSWORD has different values" in systems.install("--all").stderr


def test_each_system_with_a_limit_has_a_guard_that_needs_no_other_unit(systems: Systems) -> None:
    systems.add()
    systems.add("shop")
    file = systems.folder / "shop.toml"
    file.write_text(file.read_text().replace("[keys]", 'max_wait = "30s"\n[keys]'))
    assert [unit for unit in systems.changes("--all") if "guard" in unit] == ["threefold-guard@shop.service"]
    assert systems.values("guard@shop", "WatchdogSec") == ["15"]
    assert systems.values("guard@shop", "After") == systems.values("guard@shop", "Wants") == []
    for unit in ("guard@shop", "protect-all", "console-all"):
        assert f"-{systems.folder}/guard" in systems.values(unit, "ReadWritePaths")


def test_a_folder_runs_where_it_is_as_its_owner_and_keeps_its_name(systems: Systems) -> None:
    systems.add(more="[alerts]\n")
    (home := systems.folder / "dr").mkdir()
    text = (systems.folder / "crm.toml").read_text()
    for n in range(3):
        text = text.replace(f'bucket{n}"', f'bucket{n}"\nendpoint = "http://127.0.0.1:910{n}"\nfolder = "disk{n}"')
    (home / "threefold.toml").write_text(text)
    (systems.folder / "crm.env").rename(home / "threefold.env")
    servers = {unit.partition("@")[0] for unit in systems.changes(str(home)) if unit.endswith(".service")}
    assert {f"threefold-{role}" for role in ("guard", "watch", "stores-S0", "stores-S2", "protect-bridge")} < servers
    assert systems.values("protect@crm", "User") == [home.owner().replace("root", "threefold")]
    assert systems.values("protect@crm", "ExecStart")[-1] == str(home / "threefold.toml")
    assert f"-{home}/disk1" in systems.values("stores-S1@crm", "ReadWritePaths")
    assert f"-{home}/disk0" not in systems.values("stores-S1@crm", "ReadWritePaths")

    refused = systems.install(str(shutil.copytree(home, systems.folder / "copy")))
    assert (refused.code, "already run" in refused.stderr) == (3, True)
    systems.add()
    assert systems.install("crm").code == 3

    # Root runs the restart steps, and must not get variables from a file of the folder's owner.
    assert systems.values("protect@crm", "EnvironmentFile") == []
    variables = variables_of((systems.units / "threefold-protect@crm.service").read_text())
    write_secret(home / "threefold.env", "PASSWORD='x'\nTHREEFOLD_SYSTEM__MAX_WAIT='never'\n")
    started = threefold("status", "--config", home / "threefold.toml", **{VARIABLES_FILE: variables[VARIABLES_FILE]})
    assert (started.code, "max_wait" in started.stderr) == (2, True)

    write_secret(home / "threefold.env", "PASSWORD='x'\n")
    (home / "threefold.toml").write_text((systems.folder / "crm.toml").read_text())
    replaced = systems.install(str(home), "--json").result["replaced"]
    assert replaced == [f"threefold-stores-S{n}@crm.service" for n in range(3)]


def test_a_file_of_a_crm_alone_gets_only_the_crm_service(systems: Systems) -> None:
    systems.add()
    (systems.folder / "web.toml").write_text('[crm]\ndsn = "dbname=crm"\n')
    assert [unit for unit in systems.changes("--all") if "web" in unit] == ["threefold-crm@web.service"]
    assert list(systems.changes("--all", "--role", "sentinel")) == ["threefold-sentinel-all.service"]


@pytest.mark.parametrize(
    ("arguments", "settings", "message"),
    [
        ([], {}, "either NAME or --all"),
        (["crm", "--role", "backup"], {}, "unknown role 'backup'"),
        (["crm", "--role", "crm"], {}, "requires [crm]"),
        (["crm", "--user", "a\nUser=root"], {}, "invalid user name"),
        (["crm", "--role", "sentinel", "--site", "a\nb"], {}, "control character"),
        (["crm"], {"variables": "# PASSWORD=hunter2"}, "services do not have: PASSWORD"),
        (["crm"], {"more": WARM.replace("standby/", "")}, "change the settings of all systems"),
        (["crm"], {"more": WARM.replace("standby/", "~/")}, "write the absolute path"),
        (["--all"], {"variables": "PASSWORD=x\nTHREEFOLD_SYSTEM__SITE=a"}, "would apply to every system"),
    ],
)
def test_a_mistake_is_reported_before_anything_is_written(systems: Systems, arguments, settings, message) -> None:
    systems.add(**settings)
    done = systems.install(*arguments)
    assert (done.code, message in done.stderr, "hint: " in done.stderr) == (2, True, True), done
    assert not systems.units.exists()


def test_only_its_own_files_are_replaced_or_deleted(systems: Systems) -> None:
    systems.add()
    names = list(systems.changes("crm"))
    foreign, target = systems.units / "threefold-prune@crm.timer", Path(f"{systems.state}-metrics/protect-crm.json")
    foreign.write_text("[Timer]\n")
    target.parent.mkdir()
    target.touch()
    assert systems.install("crm").code == 3
    delete_units(systems.units, names)
    assert (list(systems.units.iterdir()), target.exists()) == ([foreign], False)


def test_a_program_with_a_quote_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="contains a quote"):
        unit_files(Service("a", "a", ()), Runtime(Path("/opt/it's/python"), "threefold", tmp_path, "text"))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to become another user")
def test_missing_rights_are_found_and_the_hint_grants_them(request: pytest.FixtureRequest) -> None:
    home, nobody = folder(), account.find_account("nobody")
    request.addfinalizer(lambda: shutil.rmtree(home))
    closed = home / "closed folder"
    closed.mkdir(mode=0o700)
    (closed / "python").symlink_to(sys.executable)
    runtime = Runtime(closed / "python", "nobody", home / "state", "text")
    with pytest.raises(BadInput, match=r"nobody cannot run .*permission denied"):
        account.check_program(runtime, nobody)

    services = [Service("a", "a", (), reads=(write_secret(closed / "key", ""),), files=(home / "crm" / "ledger",))]
    with pytest.raises(BadInput, match="nobody cannot read") as refused:
        account.check_access(services, runtime, nobody)
    subprocess.run(refused.value.hint, shell=True, check=True)
    account.create_paths(account.missing_paths(services, runtime), runtime, nobody)
    account.check_access(services, runtime, nobody)
    assert (home / "crm" / "ledger").owner() == "nobody"
    with pytest.raises(BadInput, match="nobody cannot write"):
        account.check_access([Service("a", "a", (), folders=(closed,))], runtime, nobody)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_postgresqls_user_reaches_the_copy_of_a_drill_that_root_runs(tmp_path: Path) -> None:
    runtime = Runtime(Path(sys.executable), "root", tmp_path / "state", "text")
    account.create_paths(account.missing_paths([], runtime), runtime, account.find_account("root"))
    assert [each.stat().st_mode & 0o777 for each in (runtime.state_dir, runtime.temporary_dir)] == [0o711] * 2


@pytest.mark.parametrize(("user", "capabilities"), [("root", ["CAP_SETUID"]), ("threefold", [])])
def test_only_roots_services_may_change_their_user(systems: Systems, user: str, capabilities: list[str]) -> None:
    systems.add(more=WARM)
    systems.changes("crm", "--user", user)
    for unit in ("drill@crm", "console@crm", "standby@crm"):
        assert systems.values(unit, "AmbientCapabilities") == capabilities


@pytest.mark.parametrize(("drop_in", "is_corrected"), [("Nice=5", True), ("User=threefold", False)])
def test_an_earlier_unit_is_corrected_unless_a_drop_in_has_another_user(
    tmp_path: Path, monkeypatch, drop_in: str, is_corrected: bool
) -> None:
    monkeypatch.setattr("threefold.host.systemd.unit_folder.systemd_runs", lambda: False)
    unit = tmp_path / "threefold-drill@crm.service"
    unit.write_text(f"{HEADER}\n[Service]\nUser=root\nSystemCallArchitectures=native\n")
    Path(f"{unit}.d").mkdir()
    Path(f"{unit}.d/override.conf").write_text(f"[Service]\n{drop_in}\n")
    correct_units(tmp_path, installed_units(tmp_path), print)
    assert ("CAP_SETUID" in unit.read_text()) is is_corrected
    assert not earlier_units._is_outdated(unit)  # the status keeps no warning that its command cannot end
