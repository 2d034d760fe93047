"""The services of earlier releases are upgraded to this Debian package, while an application commits and uploads."""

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
from tests.support.containers.images import bare_machine_image
from tests.support.containers.ledger import Ledger
from tests.support.containers.network import Network, network
from tests.support.containers.podman import podman, require
from tests.support.containers.stores import Stores
from tests.support.docs.company import PUBLIC_KEY, Company, Page, copy_sftp_program, fetched_file
from tests.support.docs.pages import commands
from tests.support.package import packages, released_package
from threefold.kernel.version import RELEASE

pytestmark = [pytest.mark.slow, pytest.mark.podman]
RELEASED = "7689363a"  # 0.3.0, which has no package
PACKAGED = "90cd29f3"  # 0.4.0
_GIT = ("git", "-c", "safe.directory=*")
_SETTINGS = "--config /home/alice/dr/threefold.toml"
_INSTALL_PACKAGE = "sudo apt install ./threefold_*.deb"
_SERVERS = {"protect", "files", "guard", "stores-S3", "watch", "console"}
_PACKAGE_HOME = "/usr/lib/threefold/"


@pytest.fixture
def net() -> Iterator[Network]:
    require()
    if subprocess.run([*_GIT, "cat-file", "-e", RELEASED], cwd=ROOT, check=False).returncode:
        pytest.skip(f"this checkout lacks commit {RELEASED}")
    with network() as made:
        yield made


def _text_at(commit: str, page: str) -> str:
    return subprocess.check_output([*_GIT, "show", f"{commit}:{page}"], cwd=ROOT, text=True)


def _released_commands(page: str) -> list[str]:
    """Return the commands of a page, as the released manual has them."""
    return [each.text for each in commands(page, _text_at(RELEASED, page))]


def _install_released(here: BareMachine) -> None:
    """Install the release for all users with pip, which takes the libraries from a folder instead of the network."""
    archive = here.net.folder / "released.tar"
    subprocess.run([*_GIT, "archive", "--prefix=source/", "--output", archive, RELEASED], cwd=ROOT, check=True)
    podman("cp", archive, f"{here.name}:/tmp")
    here.root("apt-get install -y ca-certificates python3-venv; tar -xf /tmp/released.tar -C /tmp")
    steps = [each for each in _released_commands("docs/howto/run-as-a-service.md") if "/opt/threefold" in each]
    offline = "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/packages/wheels"
    here.root("\n".join([offline, "cd /tmp/source", *steps]))
    assert here.user("threefold --version").startswith("threefold 0.3.0.post")


def _protect_with_released(here: BareMachine, stores: dict[str, str]) -> str:
    """Run `init` and `up` of the released README, with ``stores`` in place of its own. Returns the passphrase."""
    init, up = _released_commands("README.md")[1:3]
    words = stores | {"https://chat.example.com": "http://127.0.0.1:9"}
    init = re.sub("|".join(words), lambda found: words[found[0]], init)
    (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", here.enter(f"sudo {init}"))
    here.enter(f"sudo {up}")
    here.wait_until_protected()
    return passphrase


def _result(here: BareMachine, command: str) -> dict:
    return json.loads(here.root(f"threefold {command} {_SETTINGS} --json").splitlines()[-1])


def _programs_of_servers(here: BareMachine) -> dict[str, str]:
    """Return the program that each running service executes, by the service's role."""
    listed = here.root("systemctl list-units --plain --no-legend --state=running 'threefold-*@crm.service'")
    roles = re.findall(r"(?m)^threefold-([\w-]+)@", listed)
    return {role: here.root(f"readlink /proc/{here.pid(f'threefold-{role}@crm')}/exe") for role in roles}


@contextmanager
def _reporting_the_wait(crm: Ledger, step: str) -> Iterator[None]:
    """Print the longest wait of the commits during the block, including one that still waits at its end."""
    first = len(crm.commit_s)
    yield
    crm.progress()
    waits = crm.commit_s[first:]
    print(f"WAIT {max(waits):5.1f} s, the longest of {len(waits)} commits: {step}", flush=True)


def _upgrade(here: BareMachine, crm: Ledger) -> None:
    """Take the steps of docs/howto/upgrade.md, and then those that the changelog adds for this release."""
    with _reporting_the_wait(crm, _INSTALL_PACKAGE):
        output = here.enter(_INSTALL_PACKAGE)
    hints = re.findall(r"(?m)(?:^  |^hint: )(sudo (?:threefold|rm) .*)", output)
    assert hints == ["sudo rm /usr/local/bin/threefold", "sudo threefold service install /home/alice/dr"]
    steps = [*hints, "sudo threefold service restart dr", "sudo rm -r /opt/threefold"]
    steps += [each.text for each in commands("CHANGELOG.md#upgrade-from-030")]
    for step in steps:
        with _reporting_the_wait(crm, step):
            here.enter(step)


def _check_the_package_runs(here: BareMachine) -> None:
    """Check that the units, their processes and the stores' list of processes know only the package."""
    programs = _programs_of_servers(here)
    assert set(programs) == _SERVERS
    assert all(program.startswith(_PACKAGE_HOME) for program in programs.values()), programs
    started = here.root("grep -h -e ' -m threefold' /etc/systemd/system/threefold-*.service").splitlines()
    assert all(_PACKAGE_HOME in line for line in started), started
    assert here.root("grep -rl 'opt/[t]hreefold' /etc/systemd || pgrep -af 'opt/[t]hreefold' || true") == ""
    upgrade = _result(here, "upgrade check")["threefold"]
    assert upgrade["version"].startswith(RELEASE)
    assert upgrade["steps"] == []


def _recover_elsewhere(net: Network, stores: list[str], passphrase: str, snapshot: str) -> BareMachine:
    """Recover the latest state on a new machine, from ``snapshot`` and the log after it."""
    new = BareMachine(net, "new")
    new.answers = {"[Pp]assphrase": passphrase, **new.answers}
    new.root(f"useradd --uid {APPLICATION_UID} crm")
    new.enter(f"{_INSTALL_PACKAGE}; sudo apt install postgresql-15; sudo pg_dropcluster --stop 15 main")
    new.enter(f"sudo threefold init dr --from-stores --store {' --store '.join(stores)}")
    new.enter(f"sudo threefold recover --into /srv/crm --start --port 5432 --production --snapshot {snapshot}")
    return new


def test_services_of_the_last_release_move_to_the_package_under_load(net: Network) -> None:
    options = [f"--volume={packages()}/unpacked:/unpacked:ro", "--env=PATH=/unpacked/bin:/usr/bin"]
    stores = Stores(net, "crm", bare_machine_image(), *options).urls
    stores["az://acme-dr/crm"] = "/srv/store"  # a service runs this store, and it is lost with the machine
    here = BareMachine(net)
    crm = here.start_application()
    _install_released(here)
    passphrase = _protect_with_released(here, stores)
    (released_snapshot,) = (each["id"] for each in _result(here, "list")["snapshots"])
    assert _programs_of_servers(here) == dict.fromkeys(_SERVERS, "/usr/bin/python3.11")

    with crm.uploading(pause_s=0.05, then=lambda: podman("kill", here.name)):
        with _reporting_the_wait(crm, "before the upgrade"):
            crm.progress(50)
        _upgrade(here, crm)
        _check_the_package_runs(here)
        here.wait_until_protected()
    print(f"WAIT {max(crm.commit_s):5.1f} s, the longest of all {len(crm.commit_s)} commits")

    # The release's snapshot makes the recovery read all that both versions have written to the log.
    new = _recover_elsewhere(net, list(stores.values())[:2], passphrase, released_snapshot)
    rows = new.root("cd /; runuser -u postgres -- psql crm -Atc 'SELECT json_object_agg(file, content) FROM orders'")
    crm.compare(json.loads(rows), lambda name: (new.files / name).read_text())


def _follow_the_former_tutorial(company: Company) -> None:
    """Install 0.4.0, prepare the rented servers with plain SFTP, and protect the application, as its pages say."""
    server = company.server
    podman("cp", released_package(PACKAGED), f"{server.name}:/tmp/threefold_released.deb")
    words = company.words | {"./threefold_*.deb": "/tmp/threefold_released.deb"}
    install, protect = (f"docs/tutorial/{name}.md" for name in ("install", "protect"))
    for rented in company.rented.values():
        page = Page(install, words, _text_at(PACKAGED, install))
        if PUBLIC_KEY not in words:
            page.type_until("cat store-key.pub", server)
            words[PUBLIC_KEY] = page.type(server).strip()
        page.skip_until("sudo useradd")
        page.type_rest(rented)
    assert server.user("threefold --version").startswith("threefold 0.4.0.post")

    page = Page(protect, words, _text_at(PACKAGED, protect))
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
