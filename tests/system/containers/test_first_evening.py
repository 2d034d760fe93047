"""Types the commands of the tutorial's five pages in their order, and compares each output with its page."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

import pytest

from tests.support.containers.bare_machine import APPLICATION_UID
from tests.support.containers.ledger import Ledger
from tests.support.containers.network import network
from tests.support.containers.podman import podman, require
from tests.support.docs.company import Company, Page, fetched_file

pytestmark = [pytest.mark.slow, pytest.mark.podman]


@pytest.fixture
def company() -> Iterator[Company]:
    require()
    with network() as net:
        yield Company(net)


def test_the_five_pages_bring_a_lost_application_back(company: Company) -> None:
    crm = company.server.start_application()
    company.install()
    _protect(company)
    _be_alerted(company, crm)
    _rehearse(company)
    _recover(company, crm)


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
    page.type(company.server)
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


def _recover(company: Company, crm: Ledger) -> None:
    """The server is lost during uploads, together with the rented server two."""
    with crm.uploading(then=lambda: podman("kill", company.server.name)):
        crm.order()
    podman("kill", company.rented["two"].name)

    new = company.machine("new")
    new.user(f"echo {shlex.quote(company.file)} > crm.recovery")
    new.root(f"useradd --uid {APPLICATION_UID} crm")  # the application's installation creates its user
    page = Page("docs/tutorial/recover.md", company.words)
    page.type_rest(new)

    rows = new.root("runuser -u postgres -- psql crm -At -F ' ' -c 'TABLE orders' 2>/dev/null")
    crm.compare(dict(row.split() for row in rows.splitlines()), lambda name: (new.files / name).read_text())
    assert {path.stat().st_uid for path in new.files.iterdir()} == {APPLICATION_UID}
