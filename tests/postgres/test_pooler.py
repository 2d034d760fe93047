"""A DSN that leads to PgBouncer: the pooler is named, and the sessions that it shares stay as they are."""

import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.processes import until
from threefold.health.requirements.queries import judge, query_primary, try_replication
from threefold.host.up.supervised_child import accepts_connections
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.finding import Severity
from threefold.postgres import pooler
from threefold.postgres.sql import read_only_session


@asynccontextmanager
async def _pgbouncer(primary: Cluster, more: str = "") -> AsyncIterator[str]:
    """The DSN of a PgBouncer whose clients share one session."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("PgBouncer not found; install pgbouncer")
    port, users, settings = free_port(), primary.folder / "users.txt", primary.folder / "pgbouncer.ini"
    users.write_text(f'"{SUPERUSER}" "{PASSWORD}"\n')
    settings.write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={primary.server.port}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        f"auth_type = scram-sha-256\nauth_file = {users}\npool_mode = transaction\ndefault_pool_size = 1\n{more}\n"
    )

    async def listens() -> bool:
        return accepts_connections(f"127.0.0.1:{port}")()

    with subprocess.Popen([program, "-q", settings], **primary.server.account.popen()) as process:
        try:
            await until(listens, "PgBouncer")
            yield make_conninfo(primary.dsn(), port=port)
        finally:
            process.kill()


async def test_a_pooler_is_named_and_its_session_stays_writable() -> None:
    async with cluster(18) as primary:
        assert not (await query_primary(primary.dsn(), "threefold")).pooled
        async with _pgbouncer(primary) as dsn:
            findings = judge(await query_primary(dsn, "threefold"), sync=True, application_name="threefold")
            assert [each.severity for each in findings if each.subject == "connection pooler"] == [Severity.WARNING]
            async with read_only_session(dsn) as sql:
                with pytest.raises(ThreefoldError, match="read-only"):
                    await sql.rows("CREATE TABLE public.ours ()")
            async with await psycopg.AsyncConnection.connect(dsn) as application:
                await application.execute("CREATE TABLE theirs ()")
            for wrong in ({"password": "wrong"}, {"dbname": "unknown"}):
                with pytest.raises(BadInput, match="a connection pooler rejected"):
                    async with read_only_session(make_conninfo(dsn, **wrong), dbname=""):
                        pass
            await _replicates_or_names_the_pooler(dsn)
        async with _pgbouncer(primary, "ignore_startup_parameters = replication") as dsn:
            await _replicates_or_names_the_pooler(dsn)


async def _replicates_or_names_the_pooler(dsn: str) -> None:
    """PgBouncer passes replication connections on since 1.23."""
    finding = await try_replication(dsn)
    assert finding.severity is Severity.OK or finding.remedy == pooler.HINT, finding
