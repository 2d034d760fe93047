"""The image and compose.yaml protect a PostgreSQL container and a volume of files, and recover both."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.support.containers.compose import STORES, UID, Compose
from tests.support.containers.images import image_without_crm, threefold_image, variant_image
from tests.support.containers.network import APPLICATION_UID, PASSWORD, Network, Shop, inspect, log, network
from tests.support.containers.podman import attempt, podman, require
from tests.support.service.host import http_get
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]


@pytest.fixture
def net() -> Iterator[Network]:
    require("podman-compose")
    with network() as made:
        yield made


def _start_stores(compose: Compose) -> tuple[list[str], dict[str, str]]:
    """Three storage containers with TLS. Returns the options and the variables of `init`."""
    options, variables = [], {}
    authorities = compose.settings.parent / "authorities.pem"
    for name in STORES:
        folder, secret = compose.folder(name), secrets.token_hex(16)
        request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -out cert.pem -keyout key.pem"
        request += f" -addext subjectAltName=DNS:{name} -addext basicConstraints=CA:FALSE"
        subprocess.run(["openssl", *request.split()], cwd=folder, capture_output=True, check=True)
        (folder / "credentials").touch(0o600)
        (folder / "credentials").write_text(f"{name} {secret}\n")
        subprocess.run(["chown", "-R", f"{UID}:{UID}", folder], check=True)
        with authorities.open("a") as file:
            file.write((folder / "cert.pem").read_text())
        compose.run(name, "storage", "init", "--data", "/var/lib/threefold/data", "--bucket", "crm-dr")
        compose.start(name)
        options += ["--store", f"s3://crm-dr?endpoint=https://{name}:9101&ca_file=/etc/threefold/authorities.pem"]
        variables |= {f"{name.upper()}_KEY": name, f"{name.upper()}_SECRET": secret}
    compose.wait_until_healthy(*STORES)
    return options, variables


def _protect_with_three_stores(compose: Compose) -> None:
    options, variables = _start_stores(compose)
    compose.init(*options, **variables)
    shutil.copy(compose.settings.parent / "authorities.pem", compose.settings)
    compose.prepare()


def _main_process(container: str) -> psutil.Process:
    return psutil.Process(inspect(container)["State"]["Pid"]).children()[0]


def _wait_for_one_entry_each(compose: Compose, service: str) -> None:
    for _ in Polls("one entry for each role", every=2):
        processes = compose.threefold(service, "upgrade", "check")["threefold"]["processes"]
        names = sorted(each["name"] for each in processes)
        print(names)
        if names == ["commands@threefold", "files@threefold", "protect@threefold"]:
            return


def test_a_database_and_its_files_are_destroyed_and_recovered(net: Network) -> None:
    shop = Shop(net, 15)
    compose = Compose(net, variant_image(), shop.files)
    _protect_with_three_stores(compose)
    up = compose.container("up")
    assert _main_process(up).uids().effective == UID
    assert "CapBnd:\t0000000000000000" in podman("exec", up, "cat", "/proc/1/status")
    assert "Read-only" in attempt("exec", up, "touch", "/opt/threefold/new").stderr
    assert compose.threefold("up", "drill", "run")["outcome"] == "passed"

    with shop.ordering_until_destroyed():
        shop.progress()
        _main_process(up).send_signal(signal.SIGKILL)
        for _ in Polls("restart", output=lambda: log(up), every=1):
            if inspect(up)["RestartCount"]:
                break
        shop.progress()
        _wait_for_one_entry_each(compose, "up")
        podman("rm", "--force", "--time=0", compose.container("s3"))
    assert compose.remove("up") == 0

    shop.files = net.volume("files")
    compose.run("recover")
    shop.start(compose.recovered / "data")
    shop.check(shop.files)
    assert {(shop.files / name).stat().st_uid for name in shop.confirmed} == {APPLICATION_UID}

    compose.prepare()
    assert shop.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
    shop.order()
    _wait_for_one_entry_each(compose, "up")


def test_the_image_without_the_crm_protects_and_passes_a_drill(net: Network) -> None:
    shop = Shop(net, 18)
    compose = Compose(net, image_without_crm(), shop.files)
    _protect_with_three_stores(compose)
    shop.order()
    assert compose.threefold("up", "drill", "run")["outcome"] == "passed"
    up = compose.container("up")
    for module in ("threefold_crm", "mimesis", "webauthn"):
        assert "No module named" in attempt("exec", up, "python", "-c", f"import {module}").stderr


def test_the_single_services_protect_a_database_and_stop_at_a_signal(net: Network) -> None:
    shop = Shop(net, 18)
    shop.sql("CREATE DATABASE crm")
    compose = Compose(net, threefold_image(), shop.files)
    _protect_with_three_stores(compose)
    compose.remove("up")
    for name in ("spool", "crm"):
        compose.folder(f"settings/{name}")
    password = compose.settings / "crm.password"
    password.touch(0o600)
    password.write_text(PASSWORD)
    os.chown(password, UID, UID)
    with (compose.settings / "threefold.toml").open("a") as file:
        file.write('\n[crm]\ndsn = "host=db user=postgres dbname=crm"\npassword = "file:crm.password"\n')
        file.write('public_url = "http://localhost:8080"\n')

    compose.start("protect", "files", "crm")
    compose.wait_until_healthy("protect", "crm")
    shop.order()
    compose.run("protect", "snapshot")
    assert http_get(f"http://127.0.0.1:{compose.ports['crm', 8080]}/healthz")
    assert http_get(f"http://127.0.0.1:{compose.ports['protect', 9780]}/metrics")
    for name in ("crm", "files", "protect", "s1"):
        assert all("level" in json.loads(line) for line in podman("logs", compose.container(name)).splitlines())
        assert compose.remove(name) in ({0, 143} if name == "crm" else {0})  # uvicorn raises the signal again


@pytest.mark.parametrize("major", [16, 17, 18])
def test_the_image_drills_and_recovers_a_version_or_names_its_variant(net: Network, major: int) -> None:
    """The stores are folders of `up`."""
    shop = Shop(net, major)
    compose = Compose(net, threefold_image(), shop.files)
    compose.init()
    compose.prepare()
    if major != 18:
        refused = attempt("exec", compose.container("up"), "threefold", "drill", "run")
        assert f"BASE=postgres:{major}-bookworm" in refused.stdout + refused.stderr
        compose.remove("up")
        compose.use(variant_image())
        compose.start("up")
        compose.wait_until_healthy("up")
    shop.order()
    drill = compose.threefold("up", "drill", "run")
    assert drill["outcome"] == "passed"
    assert "this machine lacks" not in str(drill)  # the primary's build has lz4, ICU and TLS

    with shop.ordering_until_destroyed():
        pass
    compose.threefold("up", "recover", "--into", "/var/lib/threefold/data")
    work = Path(podman("volume", "inspect", "--format={{.Mountpoint}}", f"{net.name}_work"))
    shop.start(work / "data")
    shop.check(work / "data.files/uploads")
