"""Follows the how-to for two sites, to and in the cloud, and loses the primary's site and a store under load.

The role, pg_hba.conf, settings, commands and firewall come from the pages. PostgreSQL 15 is used because it has TLS.
"""

from __future__ import annotations

import json
import shutil
import time
from typing import Any

import pytest

from tests.support.docs.pages import commands
from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import PASSWORD, QUICK, SUPERUSER, binaries
from tests.support.waiting import next_poll
from tests.system.scenarios import clients
from tests.system.scenarios.checker import Content, Ledger, check
from tests.system.scenarios.netns import missing_requirement
from tests.system.scenarios.page_testbed import PageTestbed, firewall_of, first_block, page_testbed
from tests.system.scenarios.testbed import PORT, USER, run_without_waiting
from threefold.postgres.server.process import Server

_MISSING = missing_requirement()
pytestmark = [pytest.mark.scenarios, pytest.mark.skipif(bool(_MISSING), reason=_MISSING)]
_PAGE = "docs/howto/set-up-two-sites.md"
_FIRST_STEPS = "docs/howto/protect-an-existing-postgresql.md"
_PASSPHRASE = "kept on paper in another town"


@pytest.mark.slow
async def test_to_cloud_survives_the_loss_of_the_office_and_a_store() -> None:
    with page_testbed(_PAGE) as testbed:
        await _protect(testbed)
        testbed.next_command("threefold sentinel")  # only for the policy `automatic`
        await _begin_work(testbed)

        testbed.lose(*testbed.hosts_at("office"), "S3")
        await _wait_for_status(testbed, "threefold failover")
        failover = testbed.start("dr", testbed.next_command("threefold failover"))
        await _check_protected_work(testbed, lost_store="S3")

        testbed.net.repair_links()  # from here on, requests to S3 fail without waiting for their timeouts
        assert await failover.ended() == 0, failover.output
        checked = await testbed.run("dr", "threefold check --system crm", code=3)
        assert "failed checks: store S3" in checked, "only S3 fails, because the active site is checked"

        await _fail_back(testbed)
        await _check_ledger(testbed, "db")
        assert testbed.net.blocked() == set()


@pytest.mark.slow
async def test_in_the_cloud_survives_the_loss_of_a_provider_with_its_store() -> None:
    with page_testbed(_PAGE) as testbed:
        testbed.policy = "automatic"
        await _protect(testbed)
        _copy_settings(testbed, "sentinel")
        sentinel = testbed.start("sentinel", testbed.next_command("threefold sentinel"))
        await _begin_work(testbed)

        await sentinel.wait_for_output("store S1: answers")
        logged = len(sentinel.output)
        testbed.lose(*testbed.hosts_at("provider A"))
        testbed.next_command("threefold failover")  # only for the policy `confirm`
        await _check_protected_work(testbed, lost_store="S1")

        await _recover_from_the_stores(testbed)
        await _check_ledger(testbed, "dr")
        assert "PostgreSQL at site-a: is unreachable" in sentinel.output
        assert sentinel.output[logged:].count("store S1") == 1, "one outage is one line"
        assert testbed.net.blocked() == set()


async def _protect(testbed: PageTestbed) -> None:
    """Follows the page up to the first snapshot."""
    testbed.net.allow_only(firewall_of(testbed.page, without="fail-back"))
    await _start_primary(testbed)
    await testbed.start_stores()
    _write_settings(testbed, "dr")
    while not testbed.commands[0].startswith("threefold store repair"):
        await testbed.run("dr", testbed.commands.pop(0), THREEFOLD_PASSPHRASE=_PASSPHRASE)
    _write_secrets(testbed, "dr")
    for _ in ("S1", "S2"):
        await testbed.run("dr", testbed.next_command("threefold store repair"))
    await testbed.run("dr", testbed.next_command("threefold check"))
    protect = testbed.start("dr", testbed.next_command("threefold protect"))
    await testbed.until(lambda: "streaming" in protect.output, "stream")
    await testbed.run("dr", testbed.next_command("threefold snapshot"))


async def _start_primary(testbed: PageTestbed) -> None:
    data = testbed.path("db", testbed.settings["system"]["data_dir"])
    data.parent.mkdir(parents=True)
    server = Server(binaries(15), data, PORT, testbed.addresses["db"], socket_dir=testbed.path("db", "socket"))
    await server.initdb(superuser=SUPERUSER, password=PASSWORD, sync=False)
    with (data / "postgresql.conf").open("a") as file:
        file.writelines(f"{name} = '{value}'\n" for name, value in (QUICK | {"fsync": "on", "ssl": "on"}).items())
    for path in (testbed.certificate, testbed.private_key):
        shutil.chown(shutil.copy(path, data), data.owner())
    own_rule = f"host all {SUPERUSER},{USER} all scram-sha-256\n"
    (data / "pg_hba.conf").write_text(own_rule + first_block(testbed.page, "text"))
    with testbed.net.namespaces["db"].inside():
        run_without_waiting(server.start(wait=False))
    await testbed.until(server.ready, "primary")
    await testbed.sql("db", first_block(_FIRST_STEPS, "sql"))
    await testbed.sql("db", f"ALTER ROLE threefold PASSWORD '{PASSWORD}'")
    await testbed.sql("db", clients.SCHEMA)
    await testbed.sql("db", f"CREATE ROLE {USER} LOGIN PASSWORD '{PASSWORD}'")
    await testbed.sql("db", f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {USER}")


def _write_settings(testbed: PageTestbed, host: str) -> None:
    testbed.write_settings(host)
    testbed.write(host, "/etc/ssl/crm-ca.pem", testbed.authority.read_text())


def _write_secrets(testbed: PageTestbed, host: str) -> None:
    testbed.write_secrets(host, testbed.settings["system"]["password"])


def _copy_settings(testbed: PageTestbed, host: str) -> None:
    _write_settings(testbed, host)
    shutil.copytree(testbed.path("dr", "/etc/threefold/keys"), testbed.path(host, "/etc/threefold/keys"))


async def _begin_work(testbed: PageTestbed) -> None:
    """Lets commits wait for the stores, and starts the application at both sites."""
    for statement in first_block(f"{_FIRST_STEPS}#6-let-saves-wait-for-the-stores", "sql").splitlines():
        await testbed.sql("db", statement)
    await _wait_for_status(testbed, '"protection": "protected"')
    servers = f"{testbed.addresses['db']},{testbed.addresses['dr']}"
    for host in ("app", "app2"):
        arguments = ["--name", host, "--ledger", testbed.home / "ledger", "--dsn", f"user={USER} dbname=postgres"]
        testbed.start_python(host, [clients.__file__, *arguments, "--hosts", servers], PGPASSWORD=PASSWORD)
    await _wait_for_standby(testbed, of="db")
    await _wait_for_commits(testbed, "db")


async def _check_protected_work(testbed: PageTestbed, *, lost_store: str) -> None:
    await _wait_for_commits(testbed, "dr")
    status = await _wait_for_status(testbed, '"protected": true')
    assert status["protection"] == "degraded"
    shown = await testbed.run("dr", testbed.next_command("threefold status"), code=None)
    assert f"{lost_store} does not answer" in " ".join(shown.split())
    assert f"crm at {testbed.settings['recovery']['site']}: degraded" in shown
    assert testbed.commands == [each.text for each in commands(f"{_PAGE}#run-a-sentinel")], (
        "test_howto_system.py runs these"
    )


async def _fail_back(testbed: PageTestbed) -> None:
    """Returns to a new, empty server at the first site."""
    testbed.net.allow_only(firewall_of(testbed.page))
    _copy_settings(testbed, "db")
    testbed.start("db", f"threefold standby --system crm --site {testbed.settings['system']['site']} --rebuild")
    await _wait_for_standby(testbed, of="dr")
    for _ in range(5):  # PostgreSQL streams before its agent reports that it is ready
        failback = testbed.start("dr", "threefold failback --system crm")
        await testbed.until(lambda process=failback: process.code is not None, "end of the failback")
        if "is not ready" not in failback.output:
            break
        await next_poll(2)
    assert failback.code == 0, failback.output
    await _wait_for_commits(testbed, "db")


async def _recover_from_the_stores(testbed: PageTestbed) -> None:
    """Loses the second server too, so that its commits can only come from the two remaining stores."""
    testbed.lose("dr")
    testbed.net.links("dr", ["S2", "S3"])
    _write_settings(testbed, "dr")
    _write_secrets(testbed, "dr")
    command = f"threefold recover --system crm --start --production --port {PORT} --set listen_addresses=*"
    await testbed.run("dr", command, THREEFOLD_PASSPHRASE=_PASSPHRASE)


async def _wait_for_status(testbed: PageTestbed, text: str) -> dict[str, Any]:
    status: dict[str, Any] = {}

    async def shown() -> bool:
        output = await testbed.run("dr", "threefold status --system crm --json", code=None)
        for line in output.splitlines():
            status.update(json.loads(line))
        return text in json.dumps(status) or bool(await next_poll(0.5))

    await testbed.until(shown, f"{text} in the status")
    return status


async def _wait_for_standby(testbed: PageTestbed, *, of: str) -> None:
    async def streams() -> bool:
        query = "SELECT FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'async'"
        return (await testbed.sql(of, f"SELECT EXISTS ({query})"))[0][0] or bool(await next_poll(0.5))

    await testbed.until(streams, f"standby of {of}")


async def _wait_for_commits(testbed: PageTestbed, host: str) -> None:
    since, address = time.monotonic(), testbed.addresses[host]
    await testbed.until(lambda: len(_ledger(testbed).acks_since(since, address)) >= 50, f"commits on {host}")


def _ledger(testbed: PageTestbed) -> Ledger:
    ledger, file = Ledger(), testbed.home / "ledger"
    ledger.add(file.read_text() if file.exists() else "")
    return ledger


async def _check_ledger(testbed: PageTestbed, host: str) -> None:
    testbed.lose("app2")
    # One statement reads all tables, because a last commit may still be under way.
    ((entries, transfers, accounts),) = await testbed.sql(
        host,
        "SELECT " + ", ".join(f"(SELECT json_agg(t) FROM {name} t)" for name in ("entries", "transfers", "accounts")),
    )
    content = Content(
        entries=[tuple(row.values()) for row in entries],
        transfers=[tuple(row.values()) for row in transfers],
        balances={row["id"]: row["balance"] for row in accounts},
    )
    errors = check(_ledger(testbed), content, balance=clients.BALANCE)
    check_invariant(not errors, "\n".join(errors))
