"""Redmine under systemd loses two sites in turn, and its first machine boots in between."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from pathlib import Path

import httpx
import psycopg
import pytest

from tests.support.applications.redmine import API_KEY, SCRIPT, Redmine
from tests.support.applications.uploads import Uploads
from tests.support.containers.images import redmine_machine_image
from tests.support.containers.ledger import PASSWORD
from tests.support.containers.machine import INSTALL, Debian, mounted_threefold
from tests.support.containers.network import Network, address_of, network
from tests.support.containers.podman import attempt, podman
from tests.support.containers.stores import KEYS, Stores, key_answers
from tests.support.docs.pages import commands_of_sheet
from tests.support.waiting import HANG_S, Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]
_THREEFOLD = "/root/.venv/bin/threefold"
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


class Office(Redmine):
    """The Redmine that people use, and its database, on whichever machine that is."""

    def __init__(self, net: Network, installation: str) -> None:
        super().__init__(Path(), Path())
        self._place = net, installation

    def new_machine(self, name: str) -> Debian:
        options = f"--hostname={name}", f"--volume={SCRIPT}:/redmine.rb:ro"
        self.machine = Debian(*self._place, name, redmine_machine_image(), *options)
        self.machine.root(_SERVICE)
        self.machine.type(INSTALL, {})
        return self.machine

    def open(self) -> None:
        """Waits until the machine is protected and Redmine answers."""
        self.machine.root("systemctl start redmine")
        self.machine.wait_for(f"{_THREEFOLD} status -c /root/dr/threefold.toml --json | grep '\"protected\": true'")
        self.machine.wait_for("bash -c ': < /dev/tcp/127.0.0.1/3000'")

    def client(self) -> httpx.AsyncClient:
        return httpx.AsyncClient(base_url=f"http://{address_of(self.machine.name)}:3000", timeout=60, trust_env=False)

    def output(self) -> str:
        return self.machine.journal()[-3000:]

    def kill(self) -> None:
        podman("kill", self.machine.name)

    async def sql(self, query: str, dbname: str) -> list:
        return await _sql(self.machine, query)


async def _sql(machine: Debian, query: str) -> list:
    login = {"host": address_of(machine.name), "user": "postgres", "password": PASSWORD, "dbname": "redmine"}
    async with await psycopg.AsyncConnection.connect(**login, autocommit=True) as connection:
        return await (await connection.execute(query)).fetchall()


def _protect(machine: Debian, stores: Stores) -> tuple[str, str]:
    """Returns the sheet and the passphrase."""
    options = " ".join(f"--store {url}" for url in stores.urls.values())
    output = machine.root(f"""
        exec 2>&1; cd /root; export PGPASSWORD={PASSWORD} {shlex.join(map("=".join, KEYS.items()))}
        {_THREEFOLD} init dr --database postgresql://redmine@localhost/redmine {options} --max-wait 30s \\
            --files attachments=/srv/redmine/files --files configuration=/srv/redmine/config
        {_THREEFOLD} up dr --admin postgres --service""")
    return machine.root("cat /root/dr/recovery-sheet.html"), re.findall(r"Recovery passphrase: +(\S+)", output)[0]


def _recover(machine: Debian, sheet: str, passphrase: str) -> None:
    answers = {**key_answers(), "[Pp]assphrase": passphrase, "[Pp]assword": PASSWORD, r"(?i)\[y/n\]": "y"}
    for command in commands_of_sheet(sheet):
        machine.type(command, answers)


async def _boot_and_confirm_nothing(old: Debian) -> None:
    podman("start", old.name)
    old.wait_for("pg_isready -h localhost")
    commit = asyncio.create_task(_sql(old, "INSERT INTO settings (name) VALUES ('at the old site') RETURNING id"))
    async for _ in Polls("refusal of the guard", HANG_S, old.journal, every=1):
        assert not commit.done(), "the replaced primary has confirmed a commit"
        if "the guard does not end that" in old.journal():
            break
    standing: dict = {}
    async for _ in Polls("count of the old site's commits", HANG_S, lambda: str(standing), every=1):
        status = attempt("exec", old.name, _THREEFOLD, "status", "-c", "/root/dr/threefold.toml", "--json")
        print(standing := json.loads(status.stdout.splitlines()[-1])["standing"])
        if standing["only_here"]:
            break
    assert (standing["state"], standing["replaced_by"]["host"]) == ("replaced", "second")
    assert "public.settings" in [each["table"] for each in standing["only_here"]["tables"]]
    commit.cancel()
    await asyncio.gather(commit, return_exceptions=True)


async def test_every_confirmed_attachment_survives_two_disasters_and_the_return_of_the_first_machine() -> None:
    with mounted_threefold() as installation, network() as net:
        stores, office = Stores(net), Office(net, installation)
        uploads, first = Uploads(office), office.new_machine("first")
        first.root(_FIRST_INSTALLATION)
        sheet, passphrase = _protect(first, stores)
        office.open()
        async with uploads.load():  # ends with the machine's power
            await uploads.progress(40)

        _recover(second := office.new_machine("second"), sheet, passphrase)
        office.open()
        await uploads.check(office, uploads.confirmed)
        await uploads.add(10)

        podman("kill", second.name)
        await _boot_and_confirm_nothing(first)
        podman("start", second.name)
        second.wait_for("systemctl is-active multi-user.target")
        office.open()
        async with uploads.load():
            await uploads.progress(40)

        _recover(office.new_machine("third"), sheet, passphrase)
        office.open()
        await uploads.check(office, uploads.confirmed)
        print(f"{len(uploads.confirmed)} confirmed attachments are back")
