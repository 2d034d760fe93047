"""The services of the last release are upgraded to this Debian package, while an application commits and uploads."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support import ROOT
from tests.support.containers.bare_machine import APPLICATION_UID, BareMachine
from tests.support.containers.ledger import Ledger
from tests.support.containers.network import Network, network
from tests.support.containers.podman import podman, require
from tests.support.docs.company import PUBLIC_KEY, Company, Page, copy_sftp_program, fetched_file
from tests.support.docs.pages import commands
from tests.support.package import released_package
from threefold.kernel.version import RELEASE

pytestmark = [pytest.mark.slow, pytest.mark.podman]
RELEASED = "90cd29f3"  # 0.4.0
_GIT = ("git", "-c", "safe.directory=*")
_SETTINGS = "--config /home/alice/dr/threefold.toml"
_INSTALL_PACKAGE = "sudo apt install ./threefold_*.deb"


@pytest.fixture
def net() -> Iterator[Network]:
    require()
    if subprocess.run([*_GIT, "cat-file", "-e", RELEASED], cwd=ROOT, check=False).returncode:
        pytest.skip(f"this checkout lacks commit {RELEASED}")
    with network() as made:
        yield made


def _text_at(commit: str, page: str) -> str:
    return subprocess.check_output([*_GIT, "show", f"{commit}:{page}"], cwd=ROOT, text=True)


def _result(here: BareMachine, command: str) -> dict:
    return json.loads(here.root(f"threefold {command} {_SETTINGS} --json").splitlines()[-1])


@contextmanager
def _reporting_the_wait(crm: Ledger, step: str) -> Iterator[None]:
    """Print the longest wait of the commits during the block, including one that still waits at its end."""
    first = len(crm.commit_s)
    yield
    crm.progress()
    waits = crm.commit_s[first:]
    print(f"WAIT {max(waits):5.1f} s, the longest of {len(waits)} commits: {step}", flush=True)


def _follow_the_former_tutorial(company: Company) -> None:
    """Install 0.4.0, prepare the rented servers with plain SFTP, and protect the application, as its pages say."""
    server = company.server
    podman("cp", released_package(RELEASED), f"{server.name}:/tmp/threefold_released.deb")
    words = company.words | {"./threefold_*.deb": "/tmp/threefold_released.deb"}
    install, protect = (f"docs/tutorial/{name}.md" for name in ("install", "protect"))
    for rented in company.rented.values():
        page = Page(install, words, _text_at(RELEASED, install))
        if PUBLIC_KEY not in words:
            page.type_until("cat store-key.pub", server)
            words[PUBLIC_KEY] = page.type(server).strip()
        page.skip_until("sudo useradd")
        page.type_rest(rented)
    assert server.user("threefold --version").startswith("threefold 0.4.0.post")

    page = Page(protect, words, _text_at(RELEASED, protect))
    (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", page.type(server))
    company.answers["[Pp]assphrase"] = passphrase
    page.type_until("sudo threefold status", server)
    server.wait_until_protected()


def _let_the_stores_keep(company: Company, crm: Ledger) -> None:
    """Take the steps with which the changelog begins. The bucket has its versions already, as MinIO needs."""
    server = company.server
    print_program, install_program, *at_the_site = (each.text for each in commands("CHANGELOG.md#read-this-first"))
    server.enter(print_program)
    for name, rented in company.rented.items():
        copy_sftp_program(server, rented)
        with _reporting_the_wait(crm, f"{install_program}, on {name}"):
            rented.enter(install_program)
    reports = []
    for step in at_the_site:
        with _reporting_the_wait(crm, step):
            reports.append(server.enter(step))
    print(*reports, sep="\n")
    company.file = fetched_file(server, reports[-1])


def _stores_that_keep(server: BareMachine) -> list[str]:
    server.enter("sudo threefold check")
    return [each["name"] for each in server.result("sudo threefold status")["attack"]["stores"] if each["keeps"]]


def test_the_former_tutorial_is_upgraded_under_load_and_its_stores_then_keep(net: Network) -> None:
    company = Company(net)
    server = company.server
    crm = server.start_application()
    _follow_the_former_tutorial(company)
    (released_snapshot,) = (each["id"] for each in _result(server, "list")["snapshots"])

    with crm.uploading(pause_s=0.05, then=lambda: podman("kill", server.name)):
        with _reporting_the_wait(crm, "before the upgrade"):
            crm.progress(50)
        with _reporting_the_wait(crm, _INSTALL_PACKAGE):
            server.enter(_INSTALL_PACKAGE)
        upgrade = _result(server, "upgrade check")["threefold"]
        assert upgrade["version"].startswith(RELEASE)
        assert upgrade["steps"] == []
        assert _stores_that_keep(server) == ["S3"]
        _let_the_stores_keep(company, crm)
        assert _stores_that_keep(server) == ["S1", "S2", "S3"]
        server.wait_until_protected()
    print(f"WAIT {max(crm.commit_s):5.1f} s, the longest of all {len(crm.commit_s)} commits")
    podman("kill", company.rented["two"].name)

    new = company.machine("new")
    new.user(f"echo {shlex.quote(company.file)} > crm.recovery")
    new.root(f"useradd --uid {APPLICATION_UID} crm")
    new.enter(f"{_INSTALL_PACKAGE}; sudo threefold recover --snapshot {released_snapshot}")
    rows = new.root("cd /; runuser -u postgres -- psql crm -Atc 'SELECT json_object_agg(file, content) FROM orders'")
    crm.compare(json.loads(rows), lambda name: (new.files / name).read_text())
