"""The real Odoo comes back on a clean Debian with the tutorial's one command, twice, each time without a store."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator

import pytest

from tests.support.applications.odoo_service import OdooService, odoo_mount
from tests.support.containers.bare_machine import BareMachine
from tests.support.containers.images import new_machine_image, redmine_machine_image
from tests.support.containers.ledger import PASSWORD
from tests.support.containers.network import network
from tests.support.containers.podman import podman, require
from tests.support.docs.company import Company, Page, fetched_file
from tests.support.docs.guide import with_words
from tests.support.plain_output import unwrapped
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]
_INIT = """sudo threefold init dr --database postgresql://odoo@localhost/crm --files /etc/odoo/odoo.conf \\
    --store sftp://dr@one.example.com/home/dr/crm --store sftp://dr@two.example.com/home/dr/crm \\
    --store 's3://acme-dr/crm?region=eu-central-1' --alert-phone https://ntfy.sh/acme"""


class OdooFirm(Company):
    """The tutorial's company. Its first server has PostgreSQL; a later one is a clean Debian with Python for Odoo."""

    def machine(self, name: str, *options: str) -> BareMachine:
        return self._boot(name, redmine_machine_image() if name == "server" else new_machine_image(), odoo_mount())


@pytest.fixture
def company() -> Iterator[OdooFirm]:
    require()
    with network() as net:
        made = OdooFirm(net)
        made.answers |= {"Password of odoo": PASSWORD, "Path, or - for none": ""}
        yield made


async def test_one_command_brings_odoo_back_twice_and_one_replaces_the_lost_store(company: OdooFirm) -> None:
    machine = company.server
    odoo = OdooService(machine)
    odoo.set_up()
    odoo.start()
    company.install()
    leads = await odoo.add_leads("Before the protection")
    report = machine.enter(with_words(_INIT, company.words))
    (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", report)
    machine.enter("sudo threefold up dr --admin postgres --service")
    key = machine.user("cat store-key")
    company.file = fetched_file(machine, report)

    for name, lost, store, successor in [("second", "two", "S2", "three"), ("third", "one", "S1", "four")]:
        leads |= await odoo.add_leads(f"Before the loss of {lost}")
        podman("kill", machine.name)
        podman("kill", company.rented[lost].name)

        machine = company.machine(name)
        machine.answers = {"Recovery passphrase": passphrase, r"Go on\?": "y"}
        odoo = _recover(company, machine, is_first=name == "second")
        leads |= await odoo.add_leads(f"On the {name} server")
        assert await odoo.leads() == leads

        machine.answers = company.answers
        machine.user(f"umask 077; echo {shlex.quote(key)} > store-key")  # the administrator has kept this one too
        company.prepare(company.rented_server(successor), machine)
        machine.wait_for(f"getent hosts {successor}.example.com")
        report = machine.enter(f"sudo threefold store replace {store} sftp://dr@{successor}.example.com/home/dr/crm")
        company.file = fetched_file(machine, report)
        status = machine.enter("sudo threefold status")
        assert "crm: protected" in status
        assert "restart" not in status
        assert "recovery file" not in status

    machine.enter("sudo threefold alerts test")
    for _ in Polls("the alert of the last server", output=company.received):
        if "sent by Threefold on third" in company.received():
            break
    assert "recovered already" in machine.enter("sudo threefold recover")


def _recover(company: OdooFirm, machine: BareMachine, *, is_first: bool) -> OdooService:
    """Follow the tutorial's last page. The second time, apt has also left an empty cluster on the database's port."""
    machine.user(f"echo {shlex.quote(company.file)} > crm.recovery")
    page = Page("docs/tutorial/recover.md", company.words)
    page.type(machine)
    odoo = OdooService(machine)
    machine.root("systemctl enable --now odoo")  # as Debian's package does
    if not is_first:
        machine.root("DEBIAN_FRONTEND=noninteractive apt-get install -y postgresql-15; pg_ctlcluster 15 main start")

    began = time.monotonic()
    said = page.type_rest(machine) if is_first else machine.enter("sudo threefold recover")
    print(f"the command took {time.monotonic() - began:.0f} s")
    assert said.count("[y/") == 1
    assert "odoo.service is started" in unwrapped(said)
    assert machine.root("pg_lsclusters --no-header | grep online").split()[:3] == ["15", "crm", "5432"]
    assert "FIRST 2" in machine.root("cat /var/lib/postgresql/crm/postgresql.auto.conf")
    odoo.wait_until_it_serves()
    return odoo
