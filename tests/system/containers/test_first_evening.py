"""Types the commands of the tutorial's five pages in their order, and compares each output with its page."""

from __future__ import annotations

import re
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.containers.bare_machine import APPLICATION_UID, BareMachine
from tests.support.containers.console_operator import ConsoleOperator
from tests.support.containers.images import older_postgres_image
from tests.support.containers.ledger import ROWS_BY_INDEX, Ledger
from tests.support.containers.network import Network, address_of, network
from tests.support.containers.podman import podman, require
from tests.support.containers.through_units import run_jobs, switch_and_recover, use_the_console
from tests.support.docs.company import Company, Page, fetched_file
from tests.support.package import NEWER
from tests.support.processes import VERB
from tests.support.sites.remedies import remedy_in
from tests.support.sites.upgrading import earlier_build
from threefold.features.console.actions.all_actions import ACTIONS

pytestmark = [pytest.mark.slow, pytest.mark.podman]


_EARLIER = "90cd29f3"
_DEBIAN_12_AS_SOURCE = "deb [trusted=yes] file:/debian-12/var/local/packages ./"


class CompanyWithFirewalls(Company):
    """test_second_disaster.py has firewalls that also limit the logins."""

    def rented_server(self, name: str, *options: str) -> BareMachine:
        made = super().rented_server(name, "--cap-add=NET_ADMIN,NET_RAW", *options)
        made.enter("sudo ufw allow ssh; sudo ufw --force enable")
        return made


@pytest.fixture
def net() -> Iterator[Network]:
    require()
    with network() as made:
        yield made


def test_the_five_pages_bring_a_lost_application_back(net: Network) -> None:
    """On Debian 13. Between the pages, each timer's job and each action of the console runs through its unit."""
    company = CompanyWithFirewalls(net, debian=13)
    crm = company.server.start_application()
    company.install()
    _protect(company)
    _check_users(company.server)
    _correct_earlier_units(company.server)
    _leave_root(company.server, crm)
    _be_alerted(company, crm)
    company.server.root("systemctl is-active threefold-watch@crm")
    run_jobs(company.server)
    _rehearse(company)
    use_the_console(before := ConsoleOperator(company.server), crm)
    new = _new_machine(company, crm)
    _recover(company, crm, new)
    _check_users(new)
    switch_and_recover(after := ConsoleOperator(new), crm, "postgresql@17-crm")
    assert before.done | after.done == set(ACTIONS)
    logins = company.rented["one"].root("journalctl --unit ssh")
    assert "Accepted publickey" in logins
    assert "penalty" not in logins  # OpenSSH's PerSourcePenalties have refused no connection


def test_a_debian_12_is_recovered_onto_13_with_its_version_of_postgresql(net: Network) -> None:
    company = Company(net, debian=12)
    crm = company.server.start_application("en_US.UTF-8")
    company.install()
    _protect(company)
    _upgrade_the_package(company.server)
    company.file = fetched_file(company.server, company.server.enter("sudo threefold keys sheet"))
    company.debian = 13
    new = _new_machine(company, crm, f"--mount=type=image,source={older_postgres_image()},destination=/debian-12")
    _add_the_repository(new)
    assert "postgresql@15-crm.service" in new.enter("sudo threefold recover")
    _check_the_orders(crm, new)
    crm.address = (address_of(new.name), 5432)
    assert crm.sql("SELECT datcollversion FROM pg_database WHERE datname = 'crm'") == [("2.41",)]
    assert crm.sql(ROWS_BY_INDEX) == [(dict(crm.sql("TABLE orders")),)]
    new.root("runuser -l postgres -c '/usr/lib/postgresql/15/bin/pg_amcheck --install-missing --heapallindexed crm'")


def _install_earlier_units(server: BareMachine) -> None:
    """Let an earlier release write the units, with an option that is not the default."""
    with tempfile.TemporaryDirectory() as folder:
        podman("cp", earlier_build(_EARLIER, Path(folder)), f"{server.name}:/earlier")
    main = shlex.quote(f"import sys; sys.path.insert(0, '/earlier'); {VERB}")
    options = "--user root --log json --unit-dir /etc/systemd/system"
    server.root(f"/usr/lib/threefold/current/bin/python -c {main} service install /home/alice/dr {options}")
    server.root("systemctl daemon-reload")
    assert _drill_unit(server) == (False, True)


def _drill_unit(server: BareMachine) -> tuple[bool, bool]:
    """Ask systemd whether the unit may change its user, and whether it has the option of `_install_earlier_units`."""
    shown = server.root("systemctl show --property AmbientCapabilities,Environment threefold-drill@crm")
    return "cap_setuid" in shown, "THREEFOLD_LOG=json" in shown


def _correct_earlier_units(server: BareMachine) -> None:
    """After an upgrade with pip, the status has the command."""
    _install_earlier_units(server)
    remedy = remedy_in(server.user("sudo threefold status --json || true"), "units-outdated")
    server.enter(remedy.split("`")[1])
    assert _drill_unit(server) == (True, True)
    assert "units-outdated" not in server.user("sudo threefold status --json || true")


def _check_users(server: BareMachine) -> None:
    """Of the processes that stay, root has only the one that starts the console's drills and recoveries."""
    (of_root,) = server.root("pgrep --list-full --euid root --full 'python.* -m [t]hreefold'").splitlines()
    assert "root_jobs" in of_root
    server.root("pgrep --euid threefold --full '[t]hreefold console'")


def _leave_root(server: BareMachine, crm: Ledger) -> None:
    """Take the changelog's step for services of root, during uploads."""
    server.root("pgrep --euid root --full '[t]hreefold protect'; chown -R root: /home/alice/dr")
    with crm.uploading():
        server.enter("sudo threefold service install dr --user threefold")
    server.wait_until_protected()
    _check_users(server)


def _upgrade_the_package(server: BareMachine) -> None:
    """Debian 12 needs no warning. The package corrects the units all the same, for the day of the system's upgrade."""
    _install_earlier_units(server)
    assert "units-outdated" not in server.user("sudo threefold status --json || true")
    server.enter(f"sudo apt install /packages/threefold_{NEWER}_*.deb")
    assert _drill_unit(server) == (True, True)
    server.wait_until_protected()


def _add_the_repository(new: BareMachine) -> None:
    """Follow the hint of a recovery that lacks its PostgreSQL.

    apt ignores the repository that the hint adds, and the packages of Debian 12 take its place.
    """
    new.enter("sudo apt install ./threefold_*.deb")
    output = new.enter("sudo threefold recover", fails=True)
    plan, _, error = output.partition("Go on?")
    assert "lists of packages have no PostgreSQL 15" in " ".join(plan.split())
    assert not any(new.files.iterdir())
    new.root("""test ! -e /var/lib/postgresql/crm; echo 'Dir::Etc::SourceParts "/none";' > /etc/apt/apt.conf.d/own""")
    new.enter(error[error.index("sudo apt-get install") :].strip())
    new.root("grep -x 'Suites: trixie-pgdg' /etc/apt/sources.list.d/pgdg.sources")
    new.root(f"echo '{_DEBIAN_12_AS_SOURCE}' >> /etc/apt/sources.list")


def _protect(company: Company) -> None:
    page = Page("docs/tutorial/protect.md", company.words)
    report = page.type(company.server)
    page.check_text(report)
    assert report.count("passes all tests") == 3
    (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", report)
    company.answers["[Pp]assphrase"] = passphrase
    page.type_until("sudo threefold status", company.server)
    company.server.wait_until_protected()  # the services are still starting
    page.type_rest(company.server)


def _be_alerted(company: Company, crm: Ledger) -> None:
    page = Page("docs/tutorial/alerts.md", company.words)
    page.type(company.server)
    page.wait_for_text(company.received)
    company.file = fetched_file(company.server, page.type(company.server))
    company.server.wait_until_protected()
    with company.switched_off(company.rented["two"]):
        crm.order()
        page.wait_for_text(company.received)
        page.type(company.server)
    page.wait_for_text(company.received)
    page.type_rest(company.server)
    assert company.received().count("heartbeat") > 1  # the first call is the test


def _rehearse(company: Company) -> None:
    Page("docs/tutorial/rehearse.md", company.words).type_rest(company.server)


def _new_machine(company: Company, crm: Ledger, *options: str) -> BareMachine:
    """The server is lost during uploads, together with the rented server two."""
    with crm.uploading(then=lambda: podman("kill", company.server.name)):
        crm.order()
    podman("kill", company.rented["two"].name)

    new = company.machine("new", *options)
    new.user(f"echo {shlex.quote(company.file)} > crm.recovery")
    new.root(f"useradd --uid {APPLICATION_UID} crm")  # the application's installation creates its user
    return new


def _recover(company: Company, crm: Ledger, new: BareMachine) -> None:
    page = Page("docs/tutorial/recover.md", company.words)
    page.type_rest(new)
    _check_the_orders(crm, new)


def _check_the_orders(crm: Ledger, new: BareMachine) -> None:
    rows = new.root("runuser -u postgres -- psql crm -At -F ' ' -c 'TABLE orders' 2>/dev/null")
    crm.compare(dict(row.split() for row in rows.splitlines()), lambda name: (new.files / name).read_text())
    assert {path.stat().st_uid for path in new.files.iterdir()} == {APPLICATION_UID}
