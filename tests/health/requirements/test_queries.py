"""The preflight queries on real primaries, as the role that the documentation recommends."""

import psycopg
import pytest

from tests.support.postgres.cluster import BOTH, cluster
from tests.support.postgres.suspended import without_background_writer
from threefold.health.requirements.queries import judge, query_primary, try_replication
from threefold.kernel.errors import BadInput
from threefold.kernel.output.finding import Severity
from threefold.postgres.binaries import installed_extensions
from threefold.postgres.build import missing_options
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.primary.primary_facts import Override


@pytest.mark.parametrize("major", BOTH)
async def test_replication_and_monitor_role_is_sufficient_and_changes_nothing(major: int) -> None:
    settings = {"fsync": "on", "max_slot_wal_keep_size": "8GB"}
    async with cluster(major, settings=settings, all_databases=True) as primary, without_background_writer(primary):
        await primary.sql("CREATE ROLE threefold LOGIN REPLICATION PASSWORD 'x'")
        await primary.sql("GRANT pg_monitor TO threefold")
        await primary.sql("CREATE ROLE batch")
        await primary.sql("ALTER ROLE batch SET synchronous_commit = off")
        await primary.sql("ALTER ROLE threefold SET statement_timeout = '10s'")  # no reason for a warning
        await primary.sql("ALTER ROLE threefold SET wal_sender_timeout = '30s'")
        await primary.sql("CREATE DATABASE crm")
        await primary.sql("CREATE DATABASE closed")
        await primary.sql("REVOKE CONNECT ON DATABASE closed FROM PUBLIC")
        before = await primary.sql("SELECT pg_current_wal_insert_lsn()")
        dsn = primary.dsn(user="threefold", password="x")
        facts = await query_primary(dsn, "threefold")

        assert (facts.major, facts.replication, facts.monitor, facts.in_recovery) == (major, True, True, False)
        assert facts.settings["max_slot_wal_keep_size"] == "8192"
        assert "shared_preload_libraries" in facts.settings
        assert facts.settings["wal_sender_timeout"] == "60000"  # the server's value, not the override of this role
        assert Override(None, "batch", "synchronous_commit", "off") in facts.overrides
        databases = {database.name: database for database in facts.databases}
        assert databases["crm"].unseen == ""
        assert "closed" in databases["closed"].unseen
        assert facts.size_bytes is not None
        assert (await try_replication(dsn)).severity is Severity.OK

        findings = judge(facts, sync=True, application_name="threefold")
        assert [finding.subject for finding in findings if finding.severity is Severity.CRITICAL] == []
        warned = {finding.subject for finding in findings if finding.severity is Severity.WARNING}
        assert warned == {
            "synchronous_standby_names",
            "synchronous_commit of role batch",
            "pg_hba.conf",
            "databases",
        }
        assert await primary.sql("SELECT pg_current_wal_insert_lsn()") == before
        await primary.sql(next(finding.remedy for finding in findings if finding.subject == "pg_hba.conf"))
        assert (await query_primary(dsn, "threefold")).reads_rules


async def test_connected_receiver_is_detected_and_the_remedy_enables_synchronous_commits() -> None:
    settings = {"fsync": "on", "max_slot_wal_keep_size": "8GB"}
    async with (
        cluster(18, settings=settings) as primary,
        await ReplicationLink.connect(primary.dsn(), application_name="threefold") as link,
    ):
        slot = await link.ensure_slot("threefold")
        assert slot.restart is not None
        await link.start_streaming(slot="threefold", start=slot.restart, timeline=1)
        facts = await query_primary(primary.dsn(), "threefold")
        (finding,) = [
            f for f in judge(facts, sync=True, application_name="threefold") if f.severity is Severity.CRITICAL
        ]
        for statement in finding.remedy.split(";")[:-1]:
            await primary.sql(statement)
        while facts.settings["synchronous_standby_names"] == "":
            facts = await query_primary(primary.dsn(), "threefold")
        assert all(f.severity is Severity.OK for f in judge(facts, sync=True, application_name="threefold"))


async def test_a_missing_permission_and_a_missing_role_are_reported() -> None:
    async with cluster(18) as primary:
        await primary.sql("CREATE ROLE reader LOGIN PASSWORD 'x'")
        finding = await try_replication(primary.dsn(user="reader", password="x"))
        assert finding.severity is Severity.CRITICAL
        assert "REPLICATION" in finding.remedy
        with pytest.raises(BadInput):
            await query_primary(primary.dsn(password="wrong"), "threefold")

        dsn = primary.dsn(user='new "role"', password="...")
        advice, statements = (await try_replication(dsn)).remedy.splitlines()
        assert "check system.password" in advice  # the server does not say which of the two is wrong
        await primary.sql(statements)
        assert (await try_replication(dsn)).severity is Severity.OK


@pytest.mark.parametrize("major", BOTH)
async def test_features_of_an_installation_match_its_server(major: int) -> None:
    async with cluster(major) as primary:
        missing = missing_options(primary.server.binaries.bin_dir)
        names = {name for (name,) in await primary.sql("SELECT name FROM pg_available_extensions")}
        assert names == installed_extensions(primary.server.binaries)
        try:
            await primary.sql("CREATE COLLATION by_icu (provider = icu, locale = 'en')")
        except psycopg.errors.FeatureNotSupported:
            assert "ICU" in missing
        else:
            assert "ICU" not in missing
