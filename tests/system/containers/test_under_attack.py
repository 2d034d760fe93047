"""Ransomware takes the server of a real Odoo, and uses its keys on the tutorial's stores.

New machines then type docs/howto/survive-an-attack.md, and compare each output with the page.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest
from botocore.exceptions import ClientError

from tests.support import ROOT
from tests.support.applications.odoo_service import DATABASE, FILESTORE, OdooService, odoo_mount
from tests.support.containers.bare_machine import BareMachine
from tests.support.containers.images import redmine_machine_image
from tests.support.containers.ledger import PASSWORD
from tests.support.containers.machine import USER
from tests.support.containers.network import network
from tests.support.containers.podman import podman, require
from tests.support.docs.company import Company, Page, fetched_file
from tests.support.docs.guide import check_output, with_words
from tests.support.docs.pages import commands
from tests.support.plain_output import unwrapped

pytestmark = [pytest.mark.slow, pytest.mark.podman]
_PAGE = "docs/howto/survive-an-attack.md"
_TIME = "2027-01-04T02:10:18.518Z"  # the proposal on the page
_INIT = """sudo threefold init dr --database postgresql://odoo@localhost/crm --files /etc/odoo/odoo.conf \\
    --store sftp://dr@one.example.com/home/dr/crm --store sftp://dr@two.example.com/home/dr/crm \\
    --store 's3://acme-dr/crm?region=eu-central-1'"""
_DIGESTS = """
SELECT tablename, md5(query_to_xml(format('SELECT t::text FROM %I t ORDER BY 1', tablename), true, false, '')::text)
FROM pg_tables WHERE schemaname = 'public'
"""
_ENCRYPT = f"find {FILESTORE} -type f -exec shred --iterations 1 --exact {{}} +"
_SSH = "-i store-key -o BatchMode=yes -o StrictHostKeyChecking=accept-new"
_PROTECTED = '"protection": "protected"'
_BY_FORCE = "x-minio-force-delete", "true"


class OdooCompany(Company):
    """The tutorial's company, whose servers can run Odoo. The rented server one has a small disk."""

    def machine(self, name: str, *options: str) -> BareMachine:
        intruder = f"--volume={ROOT}/tests/support/containers/intruder.py:/intruder.py:ro"
        return self._boot(name, redmine_machine_image(), odoo_mount(), intruder, *options)  # for Python and PostgreSQL

    def rented_server(self, name: str, *options: str) -> BareMachine:
        small_disk = ["--tmpfs=/home:size=600m,mode=755"] if name == "one" else []  # the status wants 512 MiB free
        return super().rented_server(name, *small_disk, *options)


@dataclass
class Saved:
    """What the site had before the attack: the attachment of each lead, a digest of each table, and the master key."""

    leads: dict[str, bytes]
    tables: dict[str, str]
    key_file: str


@pytest.fixture
def company() -> Iterator[OdooCompany]:
    require()
    with network() as net:
        made = OdooCompany(net)
        made.answers |= {
            "Password of odoo": PASSWORD,
            "Path, or - for none": "",
            "as of that time": "",
            "Which state": "",
        }
        made.answers |= {"Take the earlier versions": "", "Is the data good": "y"}
        yield made


async def test_odoo_comes_back_as_it_was_before_the_attack_and_is_protected_with_new_keys(company: OdooCompany) -> None:
    saved = await _protect_and_work(company)
    _attack(company)
    podman("kill", company.server.name)

    new = company.machine("new")
    _lock_out_when_asked(company)
    odoo = _prepare(new)
    new.user(f"echo {shlex.quote(company.file)} > crm.recovery")
    command = commands(f"{_PAGE}#the-day-after")[0]
    first = new.enter(command.text, fails=True)
    assert "If the attacker has filled it" in unwrapped(first)
    company.words[_TIME] = re.findall(r"as they were at\s+(\d\S+Z)", first)[-1]
    _check_recovered(new, saved)

    spare = company.machine("spare")
    spare.user(f"echo {shlex.quote(new.user('sudo cat dr-new-keys/new-store-key'))} > new-store-key")
    with company.switched_off(company.rented["two"]):
        assert await _recover_by_steps(company, spare, saved, lost="two").leads() == saved.leads
    podman("kill", spare.name)

    company.answers["Delete them permanently"] = "y"
    Page(f"{_PAGE}#if-the-attacker-has-filled-a-disk", company.words).type_rest(company.rented["one"])
    check_output(command, first + new.enter(command.text))
    odoo.start()
    assert await odoo.leads() == saved.leads
    await _check_protection(company, new, odoo, saved)


async def _protect_and_work(company: OdooCompany) -> Saved:
    site = company.server
    odoo = OdooService(site)
    odoo.set_up()
    odoo.start()
    company.install()
    leads = {f"Before the protection {number}": os.urandom(1 << 20) for number in range(3)}
    await _add(odoo, leads)

    report = site.enter(with_words(_INIT, company.words))
    (company.answers["[Pp]assphrase"],) = re.findall(r"Recovery passphrase: +(\S+)", report)
    company.file = fetched_file(site, report)
    site.enter("sudo threefold up dr --admin postgres --service")
    site.wait_until_protected()
    later = {f"After the snapshot {number}": os.urandom(5000) for number in range(3)}
    await _add(odoo, later)
    assert "traces" not in site.enter("sudo threefold list")
    return Saved(leads | later, _tables(site), site.user("sudo cat dr/keys/master.key"))


async def _add(odoo: OdooService, leads: dict[str, bytes]) -> None:
    async with odoo.session() as session:
        for name, content in leads.items():
            await session.add_lead(name, content)


def _sql(machine: BareMachine, statement: str) -> str:
    return machine.root(f"cd /; runuser -u postgres -- psql {DATABASE} -Atc {shlex.quote(statement)}")


def _tables(machine: BareMachine) -> dict[str, str]:
    return dict(line.split("|") for line in _sql(machine, _DIGESTS).splitlines())


def _attack(company: OdooCompany) -> None:
    """Encrypt the site while Threefold stores the result, and then destroy the copies."""
    site = company.server
    site.root(_ENCRYPT)
    _sql(site, "UPDATE crm_lead SET name = md5(name)")
    system = _sql(site, "SELECT system_identifier FROM pg_control_system()")
    site.root("systemctl stop 'threefold*'")

    print(site.user(f"sudo /packages/unpacked/bin/python /intruder.py dr/threefold.toml {system} S1"))
    assert company.rented["one"].root("df --output=avail /home").split() == ["Avail", "0"]
    for name, rented in company.rented.items():
        _try_to_take_over(site, rented, f"dr@{name}.example.com")
    _try_to_delete_versions(company)


def _try_to_take_over(site: BareMachine, rented: BareMachine, login: str) -> None:
    state = "cat /home/dr/.ssh/authorized_keys /usr/local/bin/threefold-sftp; find /home/dr/.kept -name .joined"
    before = rented.root(state)
    for options in ("", "-tt"):
        site.user(f"ssh {_SSH} {options} {login} 'touch /tmp/shell; rm -rf .kept' < /dev/null || true")
    assert "shell" not in rented.root("ls /tmp")

    hostile = ["put store-key.pub .ssh/authorized_keys", "rm .ssh/authorized_keys", "rename .kept gone", "ls .kept"]
    hostile += ["rm /usr/local/bin/threefold-sftp", "ln -s /home/dr/.kept crm/link"]
    for request in ["ls crm", *hostile]:
        answer = site.user(f"echo {request} | sftp {_SSH} -b - {login} || echo failed")
        assert answer.endswith("failed") == (request in hostile), answer
    assert rented.root(state) == before


def _try_to_delete_versions(company: OdooCompany) -> None:
    key_id, secret = (company.server.user(f"sudo cat dr/secrets/S3.{part}") for part in ("key", "secret"))
    s3 = company.bucket.s3(replace(company.bucket.config, access_key_id=key_id, secret_access_key=secret))
    bucket = {"Bucket": company.bucket.bucket}

    def versions() -> set[tuple[str, str]]:
        pages = s3.get_paginator("list_object_versions").paginate(**bucket)
        return {(each["Key"], each["VersionId"]) for page in pages for each in page.get("Versions", [])}

    def refused(request: str, **arguments: object) -> None:
        with pytest.raises(ClientError):
            getattr(s3, request)(**bucket, **arguments)

    before = versions()
    assert before
    refused("put_bucket_versioning", VersioningConfiguration={"Status": "Suspended"})
    refused("delete_bucket_lifecycle")
    for key, version in before:
        refused("delete_object", Key=key, VersionId=version)
    s3.meta.events.register("before-sign.s3", lambda request, **_: request.headers.add_header(*_BY_FORCE))
    refused("delete_object", Key="crm/")
    assert versions() == before


def _lock_out_when_asked(company: OdooCompany) -> None:
    """Let the question for the bucket's new key be the moment at which the administrator replaces all keys."""
    key = company.bucket.add_key("successor")

    def lock_out(screen: str) -> str:
        for rented in company.rented.values():
            rented.enter(re.findall(r"sudo threefold-sftp install .*", screen)[-1])
        company.bucket.revoke_key(company.bucket.config)
        return key.access_key_id

    company.answers |= {"access key id": key.access_key_id, "secret access key": key.secret_access_key}
    company.answers["file with the private key"] = "new-store-key"
    others = dict(company.answers)
    company.answers.clear()  # the first pattern that matches counts
    company.answers |= {"new access key id": lock_out} | others


def _prepare(machine: BareMachine) -> OdooService:
    machine.enter("sudo apt install ./threefold_*.deb")
    odoo = OdooService(machine)
    (move_settings,) = commands("docs/howto/odoo.md#recover-after-a-disaster")
    machine.root(move_settings.text)
    return odoo


def _check_recovered(machine: BareMachine, saved: Saved) -> None:
    assert _tables(machine) == saved.tables
    assert machine.user("sudo cat dr/keys/master.key") == saved.key_file
    assert "intruder" not in machine.user("sudo cat dr/threefold.toml")
    assert "successions 0 " in machine.root("cat /var/lib/postgresql/crm/pg_wal/*.history")


def _recover_by_steps(company: OdooCompany, machine: BareMachine, saved: Saved, lost: str) -> OdooService:
    """Recover without the recovery file, and without the store on the server ``lost``."""
    odoo = _prepare(machine)
    _, init, recover, *_ = commands(f"{_PAGE}#the-single-steps")
    words = company.words | {re.findall(rf"--store \S+{lost}\.example\.com\S+", init.text)[0]: ""}
    for command in (init, recover):
        machine.enter(with_words(command.text, words))
    _check_recovered(machine, saved)
    odoo.start()
    return odoo


async def _check_protection(company: OdooCompany, new: BareMachine, odoo: OdooService, saved: Saved) -> None:
    status = f"threefold status --config /home/{USER}/dr2/threefold.toml --json"
    new.wait_for(f"{status} | grep {shlex.quote(_PROTECTED)}")
    assert new.user("sudo cat dr2/keys/master.key") != saved.key_file
    assert len(re.findall(r'(?m)^url = ".*/crm/after-', new.user("sudo cat dr2/threefold.toml"))) == 3

    content = os.urandom(5000)
    await _add(odoo, {"After the attack": content})
    new.root("systemctl kill --signal=KILL threefold-files@crm")  # the file was stored when its save returned
    checksum = hashlib.sha1(content).hexdigest()
    folder = f"filestore/{DATABASE}/{checksum[:2]}"
    assert checksum in new.user(f"sudo threefold files list {folder} --config dr2/threefold.toml --json")
    for rented in company.rented.values():
        Page(f"{_PAGE}#clean-up", company.words).type_rest(rented)
