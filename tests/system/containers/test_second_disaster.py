"""The recommended set-up through two disasters, under load, with the commands of the manual.

Redmine and the package run under systemd. The stores are a bucket and two OpenSSH servers behind `ufw limit ssh`.
"""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest

from tests.support.applications.redmine import API_KEY, SCRIPT, Redmine
from tests.support.applications.uploads import Uploads
from tests.support.containers.bare_machine import BareMachine
from tests.support.containers.images import redmine_machine_image
from tests.support.containers.ledger import PASSWORD
from tests.support.containers.machine import USER
from tests.support.containers.network import address_of, network
from tests.support.containers.podman import attempt, podman, require
from tests.support.docs.company import Company
from tests.support.docs.guide import with_words
from tests.support.docs.pages import commands_of_sheet
from tests.support.waiting import HANG_S, Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]
_LOAD = {"clients": 2, "pause_s": 1.0}
_MAX_RETURN_S = 60  # from the return of a store to its next write
_FIRST = f"/home/{USER}/dr/threefold.toml"
_RECOVERED = "/root/dr/threefold.toml"  # the sheet is typed as root
_KEY = f"/home/{USER}/store-key"
_VARIABLES = "REDMINE_INSTANCE=../../../../srv/redmine RAILS_ENV=production RAILS_LOG_TO_STDOUT=1 LANG=C.UTF-8"
_LOGIN = {"adapter": "postgresql", "host": "127.0.0.1", "database": "redmine", "username": "redmine", "pool": 20}
_SERVICE = f"""
mkdir -p /srv/redmine/log /srv/redmine/tmp /srv/redmine/public/plugin_assets
printf '[Service]\\nEnvironment={_VARIABLES}\\nExecStart=ruby /redmine.rb serve 3000 0.0.0.0\\nRestart=always\\n' \\
    > /etc/systemd/system/redmine.service
systemctl add-wants multi-user.target redmine
"""
_FIRST_INSTALLATION = f"""
pg_createcluster 15 main --locale C.UTF-8 --pgoption listen_addresses='*' -- --no-sync
echo 'host all all all scram-sha-256' >> /etc/postgresql/15/main/pg_hba.conf; pg_ctlcluster 15 main start
cd /; runuser -u postgres -- psql -v ON_ERROR_STOP=1 -c "ALTER ROLE postgres PASSWORD '{PASSWORD}'" \\
    -c "CREATE ROLE redmine LOGIN PASSWORD '{PASSWORD}'" -c 'CREATE DATABASE redmine OWNER redmine'
mkdir /srv/redmine/files /srv/redmine/config; echo 0123456789abcdef0123456789abcdef > /srv/redmine/config/secret_key.txt
echo '{json.dumps({"production": _LOGIN | {"password": PASSWORD}})}' > /srv/redmine/config/database.yml
{_VARIABLES} ruby /redmine.rb migrate {API_KEY}
"""


_INIT = """sudo threefold init dr --database postgresql://redmine@localhost/redmine \\
    --files attachments=/srv/redmine/files --files configuration=/srv/redmine/config \\
    --store sftp://dr@one.example.com/home/dr/crm --store sftp://dr@two.example.com/home/dr/crm \\
    --store 's3://acme-dr/crm?region=eu-central-1' --alert-webhook https://ntfy.sh/acme"""
_NEW_STORE = """
[[store]]
name = "S4"
url = "sftp://dr@three.example.com/home/dr/crm"
host_key = "{host_key}"
private_key = "file:secrets/S4.secret"
at_site = false
"""


class RedmineCompany(Company):
    """The tutorial's company, whose servers run Redmine, and whose rented servers have a firewall."""

    def machine(self, name: str, *options: str) -> BareMachine:
        made = self._boot(name, redmine_machine_image(), f"--volume={SCRIPT}:/redmine.rb:ro", *options)
        made.root(_SERVICE)
        return made

    def rented_server(self, name: str, *options: str) -> BareMachine:
        made = super().rented_server(name, "--cap-add=NET_ADMIN,NET_RAW", *self._net.lasting_address(), *options)
        made.enter("sudo ufw limit ssh; sudo ufw --force enable")
        return made


class Office(Redmine):
    """The Redmine that people use, and its database, on whichever ``machine`` that is."""

    def __init__(self, machine: BareMachine) -> None:
        super().__init__(Path(), Path())
        self.machine = machine

    def open(self) -> None:
        self.machine.root("systemctl start redmine")
        self.machine.wait_for("bash -c ': < /dev/tcp/127.0.0.1/3000'")

    def client(self) -> httpx.AsyncClient:
        url = f"http://{address_of(self.machine.name)}:3000"
        return httpx.AsyncClient(base_url=url, timeout=HANG_S, trust_env=False)

    def output(self) -> str:
        return self.machine.journal()[-3000:]

    def kill(self) -> None:
        attempt("kill", self.machine.name)

    async def sql(self, query: str, dbname: str) -> list:
        return await _sql(self.machine, query)


async def _sql(machine: BareMachine, query: str) -> list:
    login = {"host": address_of(machine.name), "user": "postgres", "password": PASSWORD, "dbname": "redmine"}
    async with await psycopg.AsyncConnection.connect(**login, autocommit=True) as connection:
        return await (await connection.execute(query)).fetchall()


def _status(machine: BareMachine, settings: str = _FIRST) -> dict[str, Any]:
    return machine.result(f"sudo threefold status --config {settings}")


def _until_three_stores_protect(machine: BareMachine, settings: str = _FIRST) -> None:
    for _ in Polls("three stores", HANG_S, machine.journal, every=15):  # the firewalls admit no faster pace
        status = _status(machine, settings)
        print(status.get("reasons", status))
        if status.get("protected") and [each["takes_writes"] for each in status["stores"]] == [True] * 3:
            return


def _protect(company: RedmineCompany) -> str:
    """Follow the first evening, and return the recovery sheet."""
    server = company.server
    company.install()
    report = server.enter(with_words(_INIT, company.words))
    assert report.count("passes all tests") == 3
    (company.answers["[Pp]assphrase"],) = re.findall(r"Recovery passphrase: +(\S+)", report)
    assert "each save is on two of three stores" in server.enter("sudo threefold up dr --admin postgres --service")
    _until_three_stores_protect(server)
    return server.user("sudo cat dr/recovery-sheet.html")


def _reboot_store(server: BareMachine, rented: BareMachine) -> None:
    """The store is used again soon, and its firewall still lets the administrator in."""
    before = server.journal()
    podman("restart", "--time=120", rented.name)
    rented.wait_for("systemctl is-active ssh; touch /run/returned")
    returned_at = time.monotonic()
    assert "LIMIT" in rented.root("ufw status")
    has_write = "find /home/dr/crm -type f -newer /run/returned | grep -q ."
    for _ in Polls("write to the rebooted store", _MAX_RETURN_S, server.journal, every=1):
        if attempt("exec", rented.name, "sh", "-c", has_write).returncode == 0:
            break
    print(f"the store was used again after {time.monotonic() - returned_at:.0f} s")
    _until_three_stores_protect(server)
    server.user("ssh -i store-key -o StrictHostKeyChecking=accept-new dr@one.example.com true")
    assert "work goes on unprotected" not in server.journal().removeprefix(before)


def _recover(company: RedmineCompany, name: str, key: str, sheet: str, lost: str) -> BareMachine:
    """Type the sheet's commands on a new machine, without the store on the server ``lost``."""
    machine = company.machine(name)
    machine.user(f"umask 077; echo {shlex.quote(key)} > store-key")
    machine.root("ln -s /packages/dist/threefold_*.deb /root")
    for command in commands_of_sheet(sheet):
        machine.type(re.sub(rf"--store\s+\S*{lost}\.example\.com\S*", "", command), company.answers)
    return machine


def _replace_store(company: RedmineCompany, server: BareMachine) -> str:
    """Replace S2 with an edit of the settings and two restarts, and return the new recovery sheet."""
    section = _NEW_STORE.format(host_key=company.prepare(company.rented_server("three"), server))
    server.wait_for("getent hosts three.example.com")
    server.root(f"""echo '{section}replaces = "S2"' >> {_RECOVERED}""")
    assert "S4 passes all tests" in server.type("threefold store replace S2 --dry-run", company.answers)
    server.type("threefold service restart /root/dr", company.answers)
    assert "S4 has replaced S2" in server.type("threefold store replace S2", company.answers)
    tables = re.split(r"(?m)^(?=\[)", server.root(f"cat {_RECOVERED}"))
    text = "".join(each for each in tables if 'name = "S2"' not in each).replace('replaces = "S2"', "")
    server.root(f"printf %s {shlex.quote(text)} > {_RECOVERED}")
    server.type("threefold service restart /root/dr", company.answers)
    server.type("threefold verify", company.answers)
    _until_three_stores_protect(server, _RECOVERED)
    server.type("threefold keys sheet", company.answers)
    return server.root("cat /root/dr/recovery-sheet.html")


async def _boot_and_confirm_nothing(old: BareMachine) -> None:
    podman("start", old.name)
    await asyncio.to_thread(old.wait_for, "pg_isready -h localhost")
    commit = asyncio.create_task(_sql(old, "INSERT INTO settings (name) VALUES ('at the old site') RETURNING id"))
    async for _ in Polls("refusal of the guard", HANG_S, old.journal, every=1):
        assert not commit.done(), "the replaced primary has confirmed a commit"
        if "the guard does not end that" in old.journal():
            break
    standing = (await asyncio.to_thread(_status, old))["standing"]
    assert (standing["state"], standing["replaced_by"]["host"]) == ("replaced", "second")
    assert "public.settings" in [each["table"] for each in standing["only_here"]["tables"]]
    assert "Threefold on second" in " ".join((await asyncio.to_thread(old.enter, "sudo threefold status")).split())
    assert not commit.done(), "the replaced primary has confirmed a commit"
    commit.cancel()
    await asyncio.gather(commit, return_exceptions=True)


@pytest.fixture
def company() -> Iterator[RedmineCompany]:
    require()
    with network() as net:
        made = RedmineCompany(net)
        made.answers |= {"file with the private key": _KEY, "Password of redmine": PASSWORD}
        try:
            yield made
        finally:
            print(made.received())


async def test_the_recommended_stores_keep_every_confirmed_attachment_through_two_disasters(
    company: RedmineCompany,
) -> None:
    first = company.server
    first.root(_FIRST_INSTALLATION)
    office = Office(first)
    uploads = Uploads(office)
    office.open()
    async with uploads.load(**_LOAD):  # ends with the machine's power
        sheet = await asyncio.to_thread(_protect, company)
        key = first.user("cat store-key")
        await asyncio.to_thread(_reboot_store, first, company.rented["one"])
        await uploads.progress(20)
    podman("kill", company.rented["two"].name)

    office.machine = second = _recover(company, "second", key, sheet, lost="two")
    office.open()
    await uploads.check(office, uploads.confirmed)
    async with uploads.load(**_LOAD):
        sheet = await asyncio.to_thread(_replace_store, company, second)
        before = second.journal()
        await _boot_and_confirm_nothing(first)
        await uploads.progress(20)
        await asyncio.to_thread(_until_three_stores_protect, second, _RECOVERED)
        assert "work goes on unprotected" not in second.journal().removeprefix(before)
    podman("kill", company.rented["one"].name)  # so the recovery needs the new store

    office.machine = _recover(company, "third", key, sheet, lost="one")
    office.open()
    await uploads.check(office, uploads.confirmed)
    print(f"{len(uploads.confirmed)} confirmed attachments are back")
