"""Follows the how-to for a managed PostgreSQL, and loses the provider under load. Only PostgreSQL 15 has TLS here."""

from __future__ import annotations

import json
import shutil
import time
from datetime import datetime

import pytest

from tests.support.docs.pages import commands
from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import PASSWORD, QUICK, SUPERUSER, binaries
from tests.system.scenarios import clients
from tests.system.scenarios.netns import missing_requirement
from tests.system.scenarios.page_testbed import TWO_SITES, PageTestbed, first_block, page_testbed
from tests.system.scenarios.testbed import PORT, run_without_waiting
from threefold.postgres.server.process import Server

_MISSING = missing_requirement()
pytestmark = [pytest.mark.scenarios, pytest.mark.skipif(bool(_MISSING), reason=_MISSING)]


async def test_from_cloud_survives_the_loss_of_the_provider() -> None:
    with page_testbed("docs/howto/managed-postgresql.md") as testbed:
        await _start_provider(testbed)
        _start_application(testbed, "app", "managed")
        await _protect(testbed)
        await testbed.run("dr", testbed.next_command("threefold source check"))
        await testbed.run("dr", testbed.next_command("threefold source init"))
        follower = testbed.start("dr", testbed.next_command("threefold source run"))
        await testbed.run("dr", testbed.next_command("threefold snapshot"))
        await _psql(testbed, "app", "managed", "ALTER TABLE accounts ADD currency text NOT NULL DEFAULT 'PKR'")
        status = testbed.next_command("threefold status")
        await _wait_for(testbed, status, "the lag behind the source")
        measured = json.loads(await _wait_for(testbed, f"{status} --json", '"state": "following"'))["source"]
        safe_until = datetime.fromisoformat(measured["complete_at"]).timestamp() - time.time() + time.monotonic()

        testbed.lose(*testbed.hosts_at("provider A"))
        await _wait_for(testbed, status, "the state of the copy is unknown")
        await testbed.run("dr", testbed.next_command("threefold source promote"))
        testbed.next_command("threefold recover")  # only if `dr` is lost too

        items = await _psql(testbed, "app2", "dr", "SELECT item FROM entries UNION ALL SELECT item FROM transfers")
        promised = {each["ack"] for each in _acks(testbed, "managed") if each["at"] < safe_until}
        assert promised
        check_invariant(promised <= set(items.split()), "a change that is older than the reported RPO is lost")
        _start_application(testbed, "app2", "dr")
        await testbed.until(lambda: len(_acks(testbed, "dr")) >= 20, "commits in the data centre")
        total = await _psql(testbed, "app2", "dr", "SELECT currency, sum(balance) FROM accounts GROUP BY 1")
        assert total.strip() == f"PKR|{clients.ACCOUNTS * clients.BALANCE}"
        await _wait_for(testbed, f"{status} --json", '"protected": true')
        await testbed.until(lambda: follower.code == 4, "end of `source run`")
        assert testbed.net.blocked() == set()


async def _start_server(testbed: PageTestbed, host: str, rules: str, **settings: str) -> None:
    data, address = testbed.path(host, "data"), testbed.addresses[host]
    server = Server(binaries(15), data, PORT, f"{address},127.0.0.1", socket_dir=testbed.path(host, "socket"))
    await server.initdb(superuser=SUPERUSER, password=PASSWORD, sync=False)
    with (data / "postgresql.conf").open("a") as file:
        file.writelines(f"{name} = '{value}'\n" for name, value in (QUICK | {"ssl": "on"} | settings).items())
    for path in (testbed.certificate, testbed.private_key):
        shutil.chown(shutil.copy(path, data), data.owner())
    (data / "pg_hba.conf").write_text(f"host all {SUPERUSER} {address}/32 scram-sha-256\n{rules} scram-sha-256\n")
    with testbed.net.namespaces[host].inside():
        run_without_waiting(server.start(wait=False))
    await testbed.until(server.ready, host)


async def _start_provider(testbed: PageTestbed) -> None:
    await _start_server(testbed, "managed", "hostssl shop shop,copier all", wal_level="logical")
    await testbed.sql("managed", f"CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'")
    await testbed.sql("managed", "CREATE DATABASE shop OWNER shop")
    await testbed.sql("managed", first_block(testbed.page, "sql"))
    await testbed.sql("managed", f"ALTER ROLE copier PASSWORD '{PASSWORD}'")
    await _psql(testbed, "app", "managed", clients.SCHEMA)
    physical = f"{binaries(15).program('pg_basebackup')} -h {testbed.addresses['managed']} -U copier -D backup"
    assert "no pg_hba.conf entry for replication" in await testbed.run("dr", physical, code=1, PGPASSWORD=PASSWORD)


async def _protect(testbed: PageTestbed) -> None:
    role = first_block(f"{testbed.page}#3-prepare-the-copys-server", "sql")
    wait_for_stores = first_block("docs/howto/protect-an-existing-postgresql.md#6-let-saves-wait-for-the-stores", "sql")
    await _start_server(testbed, "dr", "host all,replication all all", fsync="on")
    await testbed.sql("dr", role)
    await testbed.sql("dr", f"ALTER ROLE threefold PASSWORD '{PASSWORD}'")
    await testbed.start_stores()
    testbed.write_settings("dr")
    testbed.write("dr", "/etc/ssl/provider-ca.pem", testbed.authority.read_text())
    system, source = testbed.settings["system"], testbed.settings["source"]
    for command in commands(f"{TWO_SITES}#3-write-the-settings"):
        if command.text.startswith("threefold store repair"):
            testbed.write_secrets("dr", system["password"], source["password"], source["passwords"]["shop"])
        await testbed.run("dr", command.text, THREEFOLD_PASSPHRASE="kept on paper in another town")
    protect = testbed.start("dr", testbed.next_command("threefold protect"))
    await testbed.until(lambda: "streaming" in protect.output, "stream")
    for statement in wait_for_stores.splitlines():
        await testbed.sql("dr", statement)


def _start_application(testbed: PageTestbed, host: str, server: str) -> None:
    arguments = [
        "--name",
        host,
        "--ledger",
        testbed.home / "ledger",
        "--dsn",
        "user=shop dbname=shop",
        "--pause",
        "0.1",
    ]
    testbed.start_python(
        host, [clients.__file__, *arguments, "--hosts", testbed.addresses[server]], PGPASSWORD=PASSWORD
    )


async def _psql(testbed: PageTestbed, host: str, server: str, query: str) -> str:
    command = f'{binaries(15).program("psql")} -XAt -h {testbed.addresses[server]} -U shop -c "{query}"'
    return await testbed.run(host, command, PGPASSWORD=PASSWORD)


async def _wait_for(testbed: PageTestbed, command: str, text: str) -> str:
    """Repeats a command until it prints the text. Returns its last line."""
    outputs = []

    async def shown() -> bool:
        outputs.append(await testbed.run("dr", command, code=None))
        return text in outputs[-1]

    await testbed.until(shown, text)
    return outputs[-1].splitlines()[-1]


def _acks(testbed: PageTestbed, server: str) -> list:
    lines = map(json.loads, (testbed.home / "ledger").read_text().split("\n")[:-1])
    return [each for each in lines if each.get("site") == testbed.addresses[server]]
