"""Upgrades a protected Debian 12 to 13 under load, with both answers to apt's question about the cluster."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
import pytest

from tests.support.containers.bare_machine import BareMachine
from tests.support.containers.images import bare_machine_image, upgradable_machine_image
from tests.support.containers.ledger import Ledger
from tests.support.containers.network import address_of, network
from tests.support.containers.podman import require
from tests.support.containers.stores import Stores
from tests.support.docs.company import Page
from tests.support.package import packages
from tests.support.plain_output import unwrapped
from tests.support.waiting import delay_thread

pytestmark = [pytest.mark.slow, pytest.mark.podman]
PAGE = "docs/howto/upgrade-debian.md"
FULL_UPGRADE = "sudo DEBIAN_FRONTEND=teletype apt full-upgrade -y -o Dpkg::Progress-Fancy=0"
_MAX_WAIT_S = 10
_GUARDS_DELAY_S = 25  # docs/howto/limit-the-wait.md


@contextmanager
def _working(crm: Ledger) -> Iterator[None]:
    """Order during the block like an application, which connects again. A save that fails counts as waiting too."""
    stop = threading.Event()

    def work() -> None:
        while not stop.is_set():
            began = time.monotonic()
            try:
                crm.order()
            except psycopg.OperationalError:
                crm.commit_s.append(time.monotonic() - began)
            delay_thread(0.2)

    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    try:
        yield
        crm.progress()
    finally:
        stop.set()
    worker.join()


@pytest.fixture
def protected() -> Iterator[tuple[BareMachine, Ledger]]:
    require()
    with network() as net:
        program = [f"--volume={packages()}/unpacked:/unpacked:ro", "--env=PATH=/unpacked/bin:/usr/bin"]
        stores = " ".join(f"--store {url}" for url in Stores(net, "crm", bare_machine_image(), *program).urls.values())
        here = BareMachine(net, "server", upgradable_machine_image())
        crm = here.start_application()
        here.enter("sudo apt install ./threefold_*.deb")
        database = "--database postgresql://crm@localhost/crm --files /srv/uploads"
        here.enter(f"sudo threefold init dr {database} {stores} --max-wait {_MAX_WAIT_S}s")
        here.enter("sudo threefold up dr --admin postgres --service")
        here.wait_until_protected()
        yield here, crm


def _upgrade(here: BareMachine, answer: str) -> str:
    usual_answers = here.answers
    here.answers = {r"Upgrade PostgreSQL cluster 15/main to 17\?": answer, r"\[yes/no\]": "yes"}
    output = here.enter(FULL_UPGRADE)
    here.answers = usual_answers
    assert "Upgrade PostgreSQL cluster" in output
    assert "VERSION_CODENAME=trixie" in here.root("cat /etc/os-release")
    return output


def _reboot(here: BareMachine, crm: Ledger) -> None:
    here.reboot()
    crm.address = (address_of(here.name), 5432)
    here.wait_until_protected()


def _check_recovery(here: BareMachine, crm: Ledger, major: str) -> None:
    """Check the longest wait, and that a recovery has each confirmed order."""
    print(f"{len(crm.confirmed)} saves; the longest: {sorted(crm.commit_s)[-3:]}")
    longest_wait = max(crm.commit_s)
    assert longest_wait <= _MAX_WAIT_S + _GUARDS_DELAY_S
    crm.order()
    here.enter("sudo threefold recover --into /srv/again --files-into /srv/files --start --port 5499")
    assert here.root("cat /srv/again/PG_VERSION") == major
    rows = here.root("runuser -u postgres -- psql -p 5499 crm -At -F ' ' -c 'TABLE orders' 2>/dev/null")
    files = here.root("cd /srv/files/uploads; grep -r '' .")
    contents = dict(line.removeprefix("./").split(":") for line in files.splitlines())
    crm.compare(dict(row.split() for row in rows.splitlines()), contents.get)


def test_after_no_the_protection_goes_on_and_the_indexes_are_named(protected: tuple[BareMachine, Ledger]) -> None:
    here, crm = protected
    with _working(crm):
        _upgrade(here, "no")
        here.wait_until_protected()
    _reboot(here, crm)
    with _working(crm):
        here.wait_for("threefold status | grep 'sorts text'")  # a busy machine may not answer the first one in time
        status = Page(f"{PAGE}#rebuild-the-indexes", {}).type(here)
        commands = re.findall(r"(?s)sudo runuser .*?VERSION'", status)
        assert len(commands) == 3, status
        for command in commands:
            here.enter(command)
        assert "sorts text" not in unwrapped(here.enter("sudo threefold status"))
    _check_recovery(here, crm, "15")


def test_after_yes_work_goes_on_and_one_command_protects_it(protected: tuple[BareMachine, Ledger]) -> None:
    here, crm = protected
    with _working(crm):
        assert "Then run: sudo threefold upgrade accept" in _upgrade(here, "yes")
        crm.progress()
        status = unwrapped(here.enter("sudo threefold status || true"))
        assert "PostgreSQL was upgraded, and the new cluster is not accepted yet" in status
        assert "sudo threefold upgrade accept" in status
        earlier = unwrapped(here.enter("sudo threefold recover --into /srv/old --no-files --for-other-machine"))
        assert "was upgraded, and work went on in the new cluster" in earlier

        accepted = Page(f"{PAGE}#accept-the-new-cluster", {}).type(here)
        assert not re.search("Next|warning", accepted)
        here.wait_until_protected()
        here.wait_for("journalctl --unit 'threefold-guard*' | grep 'the unprotected period has ended'")
    assert "another primary" not in here.journal()
    _reboot(here, crm)
    _check_recovery(here, crm, "17")
