"""Recognition and the checks of a cluster. Real servers imitate the settings that the managers write."""

from dataclasses import replace

import psycopg
import pytest

from tests.health.requirements.test_rules import GOOD, SETTINGS
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.waiting import until
from threefold.health.requirements.cluster_rules import judge_cluster, login_remedy, with_catch_up
from threefold.health.requirements.nodes import manager_at
from threefold.health.requirements.queries import judge, query_primary
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.finding import Severity
from threefold.postgres.server_errors import of_connection
from threefold.postgres.sql import read_only_session
from threefold.protect.primary.cluster_manager import Manager, PatroniVersion, Tool, recorded_manager
from threefold.protect.primary.manager_advice import NAMES
from threefold.protect.primary.primary_facts import Facts, NodeFacts
from threefold.protect.snapshot.server_configuration import record_server

OPERATOR_CONF = """
cluster_name = 'db'
cnpg.config_sha256 = 'abc'
archive_command = '/controller/manager wal-archive --log-destination /controller/log/postgres.json %p'
allow_alter_system = off
wal_sender_timeout = '5s'
synchronous_standby_names = 'ANY 1 ("db-2","db-3","db-1")'
"""
PATRONI = Manager(Tool.PATRONI, "one")
LEADER = NodeFacts("a:1", manager=replace(PATRONI, replicas=("n2",)), settings=SETTINGS, slots=("threefold",))
REPLICA = replace(LEADER, name="b:1", in_recovery=True, member="n2", manager=PATRONI)
NO_LINE = 'FATAL:  no pg_hba.conf entry for replication connection from host "10.0.0.7", user "threefold"'
REJECTED = of_connection(psycopg.OperationalError(NO_LINE))


async def _role(server: Cluster) -> str:
    await server.sql("SET synchronous_commit = local; CREATE ROLE t LOGIN REPLICATION PASSWORD 'x' IN ROLE pg_monitor")
    return server.dsn(user="t", password="x")


async def test_a_cluster_name_and_patronis_files_are_no_manager() -> None:
    async with cluster(18, settings={"cluster_name": "one", "wal_log_hints": "on"}, start=False) as server:
        conf = server.server.data_dir / "postgresql.conf"
        conf.with_name("postgresql.base.conf").write_text(conf.read_text())
        conf.write_text("include 'postgresql.base.conf'\ncluster_name = 'one'\nhot_standby = on\n")
        await server.server.start()
        dsn = await _role(server)
        assert (await manager_at(dsn), recorded_manager(await record_server(dsn))) == (None, None)
        async with read_only_session(server.dsn(), application_name="Patroni heartbeat"):
            assert str(await manager_at(dsn)) == "Patroni cluster"


async def test_the_version_of_patroni_follows_from_its_session_and_from_the_file_that_it_writes() -> None:
    async with cluster(18) as server:
        dsn, conf = await _role(server), server.server.data_dir / "postgresql.conf"

        async def version() -> PatroniVersion:
            return (await manager_at(dsn)).version

        async def reload(names: str) -> None:
            await server.sql("SELECT pg_reload_conf()")
            await until(lambda: server.sql(f"SELECT WHERE current_setting('{NAMES}') = '{names}'"), "reload")

        async with read_only_session(server.dsn(), application_name="Patroni"):
            assert await version() is PatroniVersion.BEFORE_3_2
            async with read_only_session(server.dsn(), application_name="Patroni heartbeat"):
                assert await version() is PatroniVersion.UNKNOWN
                conf.write_text(f"{conf.read_text()}\n{NAMES} = 'threefold'\n")
                await reload("threefold")
                assert await version() is PatroniVersion.KEEPS_OUR_NAME
                await server.sql(f"ALTER SYSTEM SET {NAMES} = 'ANY 1 (threefold)'")
                await reload("ANY 1 (threefold)")
                assert await version() is PatroniVersion.UNKNOWN


async def test_cloudnativepg_gets_yaml_and_no_change() -> None:
    async with cluster(18, start=False) as server:
        conf = server.server.data_dir / "postgresql.conf"
        conf.with_name("custom.conf").write_text(OPERATOR_CONF)
        conf.write_text(conf.read_text() + "\ninclude 'custom.conf'\n")
        await server.server.start()
        dsn = await _role(server)
        assert str(recorded_manager(await record_server(dsn))) == "CloudNativePG cluster db"

        facts = await query_primary(dsn, "threefold")
        findings = judge(facts, sync=True, application_name="threefold", awaited=("threefold_files",))
        findings += judge_cluster(facts, sync=True, us="threefold")
        remedies = {each.subject: each.remedy for each in findings}
        assert "ALTER SYSTEM" not in "".join(remedies.values())
        assert remedies["wal_sender_timeout"].endswith(
            'spec:\n  postgresql:\n    parameters:\n      wal_sender_timeout: "60s"'
        )
        assert "number: 3\n      maxStandbyNamesFromCluster: 1\n" in remedies[NAMES]
        assert "standbyNamesPre: [threefold, threefold_files]\n" in remedies[NAMES]
        assert "host=db-rw." in remedies["nodes"]

        administrator, rules = Administrator(SUPERUSER, SystemClock(), print), conf.with_name("pg_hba.conf")
        administrator.password, before = PASSWORD, rules.read_text()
        with pytest.raises(Refused, match="CloudNativePG owns") as refusal:
            await administrator.admit(ExistingPrimary(dsn), ["host replication t 10.0.0.7/32 scram-sha-256"])
        assert "\n  - host replication t 10.0.0.7/32 scram-sha-256\n" in refusal.value.hint
        assert rules.read_text() == before


def _cluster(*nodes: NodeFacts, names: str = SETTINGS[NAMES]) -> Facts:
    return replace(GOOD, settings=SETTINGS | {NAMES: names}, manager=nodes[0].manager, nodes=nodes)


def _problems(facts: Facts) -> list[tuple[Severity, str]]:
    findings = judge_cluster(facts, sync=True, us="threefold")
    bad = [each for each in findings if each.severity is not Severity.OK and each.subject != "pre_promote"]
    return [(each.severity, f"{each.subject}: {each.text}\n{each.remedy}") for each in bad]


def test_a_correct_cluster_has_only_the_reminder_of_the_hook() -> None:
    assert _problems(_cluster(LEADER, REPLICA)) == []
    assert "threefold catch-up" in judge_cluster(_cluster(LEADER, REPLICA), sync=True, us="threefold")[-1].remedy


def test_a_catch_up_in_the_log_ends_the_reminder() -> None:
    findings = judge_cluster(_cluster(LEADER, REPLICA), sync=True, us="threefold")
    assert with_catch_up(findings, "") == findings
    assert {each.severity for each in with_catch_up(findings, "n2")} == {Severity.OK}


def test_a_refused_tls_login_gets_a_line_for_tls_only() -> None:
    refused = of_connection(psycopg.OperationalError(f"{NO_LINE}, SSL encryption"))
    assert "- hostssl replication t 10.0.0.7/32" in login_remedy(PATRONI, "t", refused, "replication")


@pytest.mark.parametrize(
    ("replica", "level", "words"),
    [
        (replace(REPLICA, altered=frozenset({NAMES})), Severity.CRITICAL, f"ALTER SYSTEM RESET {NAMES}"),
        (replace(REPLICA, altered=frozenset({"fsync"})), Severity.WARNING, "fsync on b:1 hides the value of Patroni"),
        (replace(REPLICA, settings=SETTINGS | {NAMES: ""}), Severity.CRITICAL, "from each node's patroni.yml"),
        (replace(REPLICA, slots=()), Severity.WARNING, "edit-config one -s slots.threefold.type=physical"),
        (replace(REPLICA, replication_error=REJECTED), Severity.CRITICAL, "- host replication threefold 10.0.0.7/32"),
        (replace(REPLICA, member="n3"), Severity.WARNING, "the dsn omits the replica n2"),
        (replace(REPLICA, system=7), Severity.WARNING, "another database system"),
    ],
)
def test_a_fault_of_a_replica_is_found(replica: NodeFacts, level: Severity, words: str) -> None:
    ((found, text),) = _problems(_cluster(LEADER, replica))
    assert found is level
    assert words in text


def test_a_silent_node_is_neither_omitted_nor_a_failure() -> None:
    found = _problems(_cluster(LEADER, NodeFacts("b:1", error=Unavailable("no answer"))))
    assert {level for level, _ in found} == {Severity.WARNING}
    assert [text.partition(":")[0] for _, text in found] == ["node b", "replication slot"]


def test_one_address_and_an_awaited_member_are_found() -> None:
    assert "the dsn names only a:1" in _problems(_cluster(LEADER))[0][1]
    ((level, text),) = _problems(_cluster(LEADER, REPLICA, names="FIRST 2 (threefold, n2)"))
    assert (level, text.endswith(f"-p '{NAMES}=ANY 1 (threefold)'")) == (Severity.CRITICAL, True)
