"""The list of what a system needs before it is left alone."""

from __future__ import annotations

import contextvars
import socket
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.statuses import status_of
from tests.support.storage.memory import MemoryStore
from threefold.cli.shared import common
from threefold.cli.shared.output import Output
from threefold.cli.status.summary import protection_lines
from threefold.features.drill.drill_health import setup_item
from threefold.features.drill.reports.drill_schedule import DrillHistory
from threefold.health.checks import processes
from threefold.health.checks import receivers as receiver_checks
from threefold.health.facts.fact_table import sentinel_hosts
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judgement import degraded
from threefold.health.status.setup_list import SetupHost, as_running, decide, has_outside_heartbeat
from threefold.health.status.status_lines import SetupItem
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound
from threefold.protect.registry.registration import register
from threefold.settings import deployment_reader
from threefold.settings.sections.sections import load

CLOUDS = ('url = "s3://a"', 'url = "gs://b"', 'url = "az://c"')
LOCAL = 'url = "s3://a"\nendpoint = "http://127.0.0.1:910{}"'


def _items(folder: Path, host: SetupHost, stores: tuple[str, ...] = CLOUDS, system: str = "") -> dict[str, SetupItem]:
    text = f'[system]\nname = "crm"\ndsn = "host=db"\n{system}\n[keys]\nmaster = "file:key"\n'
    text += "".join(f'[[store]]\nname = "S{number}"\n{each}\n' for number, each in enumerate(stores, 1))
    (config := folder / "threefold.toml").write_text(text)
    return {item.key: item for item in [*decide(load(config), config, host, []), setup_item(DrillHistory(), "")]}


def test_a_new_system_has_a_command_for_each_open_entry(tmp_path: Path) -> None:
    items = _items(tmp_path, SetupHost())
    assert {key: item.done for key, item in items.items()} == {
        "reboot": False,
        "alerts": False,
        "watch": False,
        "stores": True,
        "drill": False,
    }
    assert items["reboot"].command == f"threefold service install {tmp_path}"
    assert all(bool(item.command) != item.done for item in items.values())


@pytest.mark.parametrize(
    ("host", "done"),
    [
        (SetupHost(enabled=frozenset({"protect"})), True),
        (SetupHost(enabled=frozenset({"guard"})), False),
        (SetupHost(is_container=True), None),
        (SetupHost(leader_elsewhere="dr"), None),
    ],
)
def test_the_start_at_boot_is_unknown_where_it_cannot_be_seen(
    tmp_path: Path, host: SetupHost, done: bool | None
) -> None:
    assert _items(tmp_path, host)["reboot"].done is done


def test_a_limit_on_the_wait_needs_the_guard_at_boot(tmp_path: Path) -> None:
    for roles, done in (({"protect"}, False), ({"protect", "guard"}, True)):
        assert _items(tmp_path, SetupHost(enabled=frozenset(roles)), system='max_wait = "30s"')["reboot"].done is done


@pytest.mark.parametrize(
    ("stores", "text"),
    [
        ((LOCAL.format(1), LOCAL.format(2), CLOUDS[2]), "S1 and S2 are on this machine"),
        (('url = "s3://a"', 'url = "s3://b"', 'url = "s3://c"'), "S1, S2 and S3 are at aws"),
        (('url = "s3://a"\nregion = "eu-west-1"', CLOUDS[0], LOCAL.format(1)), "different addresses"),
    ],
)
def test_two_stores_in_one_place_are_not_independent(tmp_path: Path, stores: tuple[str, ...], text: str) -> None:
    assert text in _items(tmp_path, SetupHost(), stores)["stores"].text


def test_a_store_that_does_not_answer_is_replaced_before_a_survivor(tmp_path: Path) -> None:
    _items(tmp_path, SetupHost(), tuple(map(LOCAL.format, (1, 2, 3))))
    config = tmp_path / "threefold.toml"
    for silent, command in {"": "replace S3", "S2": "replace S2", "S1 S2": "status", "S1 S2 S3": "status"}.items():
        assert f"store {command}" in decide(load(config), config, SetupHost(), [], silent=silent.split())[3].command


@pytest.mark.parametrize(
    ("host", "receivers", "done"),
    [
        (SetupHost(), ["phone", "heartbeat"], False),
        (SetupHost(has_outside_heartbeat=True), ["heartbeat"], True),
        (SetupHost(has_outside_heartbeat=None), ["heartbeat"], None),
        (SetupHost(watchers=("far",)), ["phone"], True),
        (SetupHost(watchers=("far",)), [], False),
        (SetupHost(watchers=("far",), is_container=True), ["phone"], None),
        (SetupHost(watchers=None), ["phone"], None),
    ],
)
def test_the_loss_tells_nobody_until_something_outside_watches(tmp_path, host, receivers, done) -> None:
    _items(tmp_path, host)
    config = tmp_path / "threefold.toml"
    item = decide(load(config), config, host, receivers)[2]
    assert (item.done, "would tell nobody" in item.text) == (done, done is False)


@pytest.mark.parametrize("host", ["localhost", "127.0.1.1:3001", "[::1]", "0.0.0.0", "OWN", "203.0.113.9"])
def test_a_heartbeat_on_this_machine_does_not_count(tmp_path: Path, host: str) -> None:
    _items(
        tmp_path, SetupHost(), system=f'[alerts]\nheartbeat = "http://{host.replace("OWN", socket.gethostname())}/a"'
    )
    assert has_outside_heartbeat(load(tmp_path / "threefold.toml")) is (host == "203.0.113.9")


def test_a_heartbeat_that_the_server_does_not_call_is_no_watch(tmp_path: Path) -> None:
    host = SetupHost(has_outside_heartbeat=True)
    watch = _items(tmp_path, host)["watch"]
    for section, done in (("[alerts]", None), ("[snapshot]", True)):
        outdated = list(processes._differences("protect", {}, {section: "new"}, load(tmp_path / "threefold.toml")))
        assert as_running(watch, outdated, host, tmp_path).done is done
    failing = receiver_checks._finding(receiver_checks.UNDELIVERED, "heartbeat", "HTTP status 404", "")
    assert not as_running(watch, [failing], host, tmp_path).done


async def test_only_a_sentinel_that_has_registered_recently_counts(tmp_path: Path) -> None:
    _items(tmp_path, SetupHost(), system='[alerts]\nphone = "env:PHONE"')
    stores, keyring, clock = {name: MemoryStore(name) for name in "abc"}, Keyring(b"k" * 32), SystemClock()
    parts = SimpleNamespace(settings=load(tmp_path / "threefold.toml"), stores=stores, keyring=keyring, clock=clock)
    for role, hosts in (("protect", ()), ("sentinel", (socket.gethostname(),))):
        await register(role, stores, keyring, clock)
        assert await sentinel_hosts(parts) == hosts
    parts.clock = SimpleNamespace(now=lambda: clock.now() + timedelta(hours=1))
    assert await sentinel_hosts(parts) == ()


def test_hints_name_the_way_in_which_this_user_starts_threefold(tmp_path, monkeypatch) -> None:
    _items(tmp_path, SetupHost())
    monkeypatch.setattr(deployment_reader, "_STARTED_AT_BOOT", tmp_path)
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: True)
    settings = load(tmp_path / "threefold.toml")
    assert setup_of(settings).protect == ""  # the hints keep `threefold protect`
    (tmp_path / "up.lock").touch()
    assert setup_of(settings).protect == setup_of(settings).guard == f"threefold up {tmp_path}"
    (tmp_path / "threefold-protect@crm.service").write_text(
        f"ExecStart=threefold protect --config {tmp_path}2/threefold.toml"
    )
    assert setup_of(settings).protect == f"threefold up {tmp_path}"
    (tmp_path / "threefold-protect@crm.service").write_text(f"ExecStart=threefold protect --config {tmp_path}")
    assert setup_of(settings).protect == "sudo systemctl restart threefold-protect@crm"
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: False)  # then the units start nothing
    assert setup_of(settings).protect == f"threefold up {tmp_path}"


def test_changed_settings_are_one_cause_with_this_users_restart(tmp_path, monkeypatch) -> None:
    _items(tmp_path, SetupHost())
    monkeypatch.setattr(deployment_reader, "_STARTED_AT_BOOT", tmp_path)
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: True)
    settings, command = load(tmp_path / "threefold.toml"), f"threefold service restart {tmp_path}"

    def faults():
        return [next(processes._differences(role, {}, {"[alerts]": "new"}, settings)) for role in ("protect", "watch")]

    def hints() -> list[str]:
        lines = protection_lines(status_of(assessment=degraded(status_of().assessment, faults())))
        assert all("a change of" in each for each in lines[::2])
        return [each.partition("[/] ")[2] for each in lines[1::2]]

    assert hints() == ["restart `threefold protect`", "restart `threefold records watch`"]
    (tmp_path / "up.lock").touch()
    assert hints() == ["stop `threefold up` and start it again"]
    (tmp_path / "threefold-protect@crm.service").write_text(f"ExecStart=threefold protect --config {tmp_path}")
    assert hints() == [f"run `{command}`"]
    host = SetupHost(enabled=frozenset({"protect"}), has_outside_heartbeat=True, restart=command)
    assert as_running(_items(tmp_path, host)["watch"], faults(), host, tmp_path).command == command


def test_the_restart_of_a_system_without_a_folder_names_it_or_all(tmp_path, monkeypatch) -> None:
    _items(tmp_path, SetupHost())
    monkeypatch.setattr(deployment_reader, "_STARTED_AT_BOOT", tmp_path)
    monkeypatch.setattr(deployment_reader, "systemd_runs", lambda: True)
    monkeypatch.setenv("THREEFOLD_SYSTEMS_DIR", str(tmp_path))
    settings = load((tmp_path / "threefold.toml").rename(tmp_path / "crm.toml"))
    for unit, target in (("protect-all", "--all"), ("protect@crm", "crm")):
        (tmp_path / f"threefold-{unit}.service").touch()
        assert deployment_reader.deployment_of(settings).restart_advice() == f"run `threefold service restart {target}`"


def test_a_message_names_up_in_a_folder_that_up_runs(tmp_path, capsys) -> None:
    _items(tmp_path, SetupHost())
    (tmp_path / "up.lock").touch()

    def command() -> None:
        common.settings(tmp_path / "threefold.toml", Output())
        Output().error(NotFound("the log is empty", hint="start `threefold protect`"))

    contextvars.copy_context().run(command)
    assert "hint: start `threefold up`" in capsys.readouterr().err
