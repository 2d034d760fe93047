"""What the chart renders: its settings, its schedule, and its errors for missing values."""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path

import pytest
import yaml

from tests.support.kubernetes import CHART, Object, example, render, run, template
from threefold.host.process_table import JOBS
from threefold.kernel.version import RELEASE
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.slow


def pod_of(controller: Object) -> Object:
    return controller["spec"].get("jobTemplate", controller)["spec"]["template"]["spec"]


def variables_of(controller: Object) -> dict[str, str]:
    """The value of a Secret's key is SECRET/KEY."""
    return {
        each["name"]: each.get("value") or "{name}/{key}".format(**each["valueFrom"]["secretKeyRef"])
        for each in pod_of(controller)["containers"][0]["env"]
    }


@pytest.mark.parametrize("name", sorted(path.stem for path in CHART.glob("examples/*.yaml")))
def test_each_example_passes_the_lint(name: str) -> None:
    done = run("helm", "lint", "--strict", CHART, "-f", CHART / f"examples/{name}.yaml", "--set=image.repository=a")
    assert done.returncode == 0, done.stdout


def test_the_chart_has_the_version_of_the_release() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == RELEASE


@pytest.mark.parametrize("name", ["patroni", "cloudnative-pg"])
def test_threefold_reads_the_settings_and_their_secrets(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = example(name)
    text = 'a "b" \\ $(c) {{ d }}\n  ü: #'
    values["settings"] |= {
        "retention": {"daily": 14, "repack_below": 0.25, "repack_most_mib": 2_000_000, "weekly": None},
        "alerts": {"webhook": {"secretName": "chat", "key": "url"}, "faults": False},
        "drill": {"plan": [{"name": "default", "scenario": text, "participants": {"Data base": "A. Meyer"}}]},
    }
    objects = render(values)
    (tmp_path / "threefold.toml").write_text(objects["ConfigMap/crm-threefold-settings"]["data"]["threefold.toml"])
    monkeypatch.setattr(os, "environ", os.environ | variables_of(objects["StatefulSet/crm-threefold-protect"]))

    settings = load(tmp_path / "threefold.toml")

    assert settings.system.dsn == values["settings"]["system"]["dsn"]
    assert settings.secret(settings.keys.master) == "threefold/master.key"
    assert [settings.secret(each.secret_access_key) for each in settings.store] == [
        f"threefold/S{number}.secret" for number in (1, 2, 3)
    ]
    assert settings.secret(settings.alerts.webhook) == "chat/url"
    assert (settings.retention.daily, settings.retention.repack_most_mib) == (14, 2_000_000)
    assert settings.drill.plan[0].scenario == text
    of_a_job = variables_of(objects["CronJob/crm-threefold-prune"]).values()
    assert not {"chat/url", "threefold-catch-up/token"} & set(of_a_job)


@pytest.mark.parametrize("system", ["crm", "shop", "a" * 63])
def test_the_jobs_are_those_of_the_timers(system: str) -> None:
    objects = render(example("patroni"), f"--set=settings.system.name={system}")
    jobs = {name.rpartition("-")[2]: each for name, each in objects.items() if each["kind"] == "CronJob"}
    assert jobs.keys() == JOBS.keys()
    for name, timer in JOBS.items():
        minute, hour, *days = jobs[name]["spec"]["schedule"].split()
        assert timedelta(0) <= timedelta(hours=int(hour) - timer.hour, minutes=int(minute)) < timer.spread
        assert days == ["1" if timer.monthly else "*", "*", "*"]
        assert pod_of(jobs[name])["containers"][0]["args"] == timer.command.split()
        assert bool(jobs[name]["spec"]["jobTemplate"]["spec"]["backoffLimit"]) == bool(timer.retry)


def test_only_changed_settings_restart_the_servers() -> None:
    same, again, changed = (
        render(example("patroni"), f"--set=settings.retention.daily={days}")["StatefulSet/crm-threefold-protect"]
        for days in (7, 7, 8)
    )
    assert same == again != changed


def test_a_limit_on_the_wait_adds_the_guard_with_a_volume() -> None:
    name, limit = "StatefulSet/crm-threefold-guard", "--set=settings.system.max_wait="
    assert name not in render(example("cloudnative-pg"), f"{limit}forever")
    guard = render(example("cloudnative-pg"), f"{limit}30s")[name]
    assert pod_of(guard)["containers"][0]["args"] == ["guard"]
    assert variables_of(guard)["THREEFOLD_SYSTEM__GUARD_DIR"].startswith("/var/lib/threefold/")
    assert guard["spec"]["volumeClaimTemplates"]
    assert "max_wait cannot be used with settings.catch_up" in template(example("patroni"), f"{limit}30s").stderr


def test_the_console_has_a_volume_and_leaves_its_pod_only_with_tls() -> None:
    values, name = example("patroni") | {"console": {"enabled": True}}, "crm-threefold-console"
    objects = render(values)
    assert pod_of(objects[f"StatefulSet/{name}"])["containers"][0]["args"] == ["console", "--listen=127.0.0.1:8085"]
    assert objects[f"StatefulSet/{name}"]["spec"]["volumeClaimTemplates"]
    assert f"Service/{name}" not in objects

    values["settings"]["console"] = {"public_url": "https://dr.example.com"}
    assert "settings.console.tls_certificate is required" in template(values).stderr
    values["settings"]["console"]["tls_certificate"] = {"secretName": "dr", "key": "tls.pem"}
    objects = render(values)
    (container,) = pod_of(objects[f"StatefulSet/{name}"])["containers"]
    assert container["args"] == ["console", "--listen=0.0.0.0:8085"]
    assert "/mnt/console-tls-certificate" in [each["mountPath"] for each in container["volumeMounts"]]
    assert f"Service/{name}" in objects


def test_a_storage_server_has_no_settings_and_creates_no_bucket_unasked() -> None:
    objects = render(example("storage"))
    assert {each["kind"] for each in objects.values()} == {"StatefulSet", "Service"}
    assert "--bucket" not in str(objects)


def test_all_missing_values_are_named_at_once() -> None:
    error = template({}).stderr
    for name in ("image.repository", "settings.system.name", "settings.system.dsn", "settings.keys.master"):
        assert f"\n{name} is required; hint: " in error
    assert "settings.store needs three stores" in error


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("settings.system.password=hunter2", "settings.system.password is a secret"),
        ("settings.store[1].secret_access_key=hunter2", "settings.store.1.secret_access_key is a secret"),
        ("settings.alerts.oauth.service_account_key=hunter2", "oauth.service_account_key is a secret"),
        ("settings.alerts.smtp_password=hunter2", "settings.alerts.smtp_password is a secret"),
        ("settings.system.dsn=postgresql://a:hunter2@b/c", "settings.system.dsn contains a password"),
        ("settings.alerts.secret.secretName=a", "invalid reference in settings.alerts.secret"),
        ("settings.keys.master.configMapName=a", "invalid reference in settings.keys.master"),
        ("settings.failover.without_quorum=spool", "a deleted pod would lose saves"),
        ("settings.catch_up.tls_certificate=", "settings.catch_up.tls_certificate is required"),
        ("settings.system.name=CRM", "/settings/system/name"),
        ("databaseCa.secretName=a", "/databaseCa"),
        ("protect.replica=3", "'replica' not allowed"),
        ("protect.replicas=0", "/protect/replicas"),
        ("protect.enabled=false", "nothing to install"),
        ("storage.enabled=true", "storage.credentialsSecret is required"),
        ("storage.enabled=true,storage.credentialsSecret=a", "storage.tlsSecret is required"),
        ("metrics.rules=threefold.yml", "invalid metrics.rules"),
    ],
)
def test_a_wrong_value_is_named_without_its_secret(value: str, message: str) -> None:
    values = example("patroni")
    if value.startswith("settings.system.password"):
        del values["settings"]["system"]["password"]
    done = template(values, f"--set={value}")
    assert done.returncode == 1
    assert message in done.stderr
    assert "hunter2" not in done.stdout + done.stderr
