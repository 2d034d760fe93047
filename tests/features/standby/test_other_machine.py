"""A standby, a drill, a past copy and `check` on a machine that sorts differently than the primary's."""

from __future__ import annotations

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.postgres.other_locale import (
    LOGINS,
    MISSING,
    SAME_NAME,
    create_desk,
    missed_logins,
    move_to_other_machine,
)
from tests.support.sites.protect_process import site
from tests.support.sites.warm_standby import cluster_of, fence_log, running_standby, standby_manager
from tests.support.undo.site import records_site
from threefold.features.standby import machine_fit
from threefold.features.standby.machine_fit import OPEN_ANYWAY, machine_faults
from threefold.health.checks import replica_order
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.postgres.server import single_user
from threefold.postgres.server.process import Server
from threefold.recover.folder.reservation import is_reserved
from threefold.recover.machine import offer

pytestmark = pytest.mark.slow
NO_WAIT = {"synchronous_standby_names": ""}


async def test_a_standby_reports_the_other_order_and_rebuilds_before_it_admits_clients():
    async with site(settings={"fsync": "on"}) as env, running_standby(env) as standby:
        await move_to_other_machine(env.primary)
        protect = await env.protect()
        await create_desk(env.primary)
        await env.done("snapshot")
        assert "1 index of database desk rebuilt" in str(await env.done("drill", "run"))
        await env.primary.sql("CREATE UNIQUE INDEX once ON users (lower(login))", dbname="desk")
        await env.primary.sql("INSERT INTO users VALUES ('Ida'), ('ida')", dbname="desk")
        findings = {each["name"]: each for each in (await env.done("check"))["findings"]}
        assert "sorts text by C.utf8 differently (for database desk)" in findings["recovery here"]["detail"]
        assert findings["a recovery machine needs"]["detail"].startswith("PostgreSQL 18.")

        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        (fault,) = machine_faults(standby.data_dir)
        assert "sorts text by C.utf8 differently" in fault
        assert fault in standby.runner.differences
        env.primary.server.kill()
        protect.kill()
        await standby.promotion.complete(*await fence_log(env))
        with pytest.raises(Refused, match=r"a key occurs more than once: \(ida\)") as refusal:
            await standby.promotion.promote(settings=NO_WAIT)
        assert OPEN_ANYWAY in refusal.value.hint
        with pytest.raises(Unavailable):
            await Server(standby.server.binaries, standby.data_dir, standby.server.port).start()

        (standby.data_dir / OPEN_ANYWAY).touch()
        async with env.parts() as parts:  # as an agent that was restarted
            again = standby_manager(parts, env, standby.data_dir, standby.server.port)
            assert (await again.promotion.promote(settings=NO_WAIT)).timeline == 2
            await again.runner.close()
        assert await missed_logins(cluster_of(standby)) == 0
        assert any("marked as invalid" in each for each in again.promotion.differences)
        assert machine_faults(standby.data_dir) == []


async def test_a_repeated_promotion_leaves_none_of_its_settings_on_the_primary():
    async with site() as env, running_standby(env) as standby:
        await move_to_other_machine(env.primary)
        protect = await env.protect()
        await create_desk(env.primary)
        await env.primary.sql("CREATE UNIQUE INDEX once ON users (lower(login))", dbname="desk")
        await env.primary.sql("INSERT INTO users VALUES ('Ida'), ('ida')", dbname="desk")
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        env.primary.server.kill()
        protect.kill()
        await standby.promotion.complete(*await fence_log(env))
        with pytest.raises(Refused, match="a key occurs more than once"):
            await standby.promotion.promote(settings=NO_WAIT)
        (standby.data_dir / OPEN_ANYWAY).touch()
        await standby.promotion.promote(settings=NO_WAIT)
        query = "SELECT name FROM pg_settings WHERE source = 'command line' AND name ~ 'wal_keep|reserved'"
        assert await cluster_of(standby).sql(query) == []


async def test_a_switch_checks_the_indexes_if_the_list_of_databases_is_unknown(monkeypatch):
    async with site() as env, running_standby(env) as standby:
        await move_to_other_machine(env.primary)
        protect = await env.protect()
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        await create_desk(env.primary, locale=MISSING)
        env.primary.server.kill()
        protect.kill()
        monkeypatch.setattr(machine_fit, "DATABASES", "SELECT 1 / 0")
        await standby.promotion.complete(*await fence_log(env))
        assert machine_faults(standby.data_dir) == []
        await standby.promotion.promote(settings=NO_WAIT)
        assert await cluster_of(standby).sql("SELECT datallowconn FROM pg_database WHERE datname = 'desk'") == [
            (False,)
        ]


async def test_a_switch_waits_for_a_locale_of_the_agents_own_database(monkeypatch):
    async with site() as env, running_standby(env) as standby:
        await move_to_other_machine(env.primary)
        protect = await env.protect()
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        await create_desk(env.primary, locale=MISSING)
        await env.primary.sql(f"CREATE COLLATION local (locale = '{MISSING}'); CREATE TABLE t (a text COLLATE local)")
        env.primary.server.kill()
        protect.kill()
        await standby.promotion.complete(*await fence_log(env))
        with pytest.raises(BadInput, match=rf"lacks the locale {MISSING} \(for database postgres\)"):
            await standby.promotion.promote(settings=NO_WAIT)
        assert is_reserved(standby.data_dir)

        environment = standby.server._environment() | {"LOCPATH": str(env.primary.folder / "locales")}
        monkeypatch.setenv("LOCPATH", environment["LOCPATH"])  # as if it had been installed
        monkeypatch.setattr(standby.server, "_environment", lambda: environment)
        monkeypatch.setattr(single_user, "_ENVIRONMENT", (*single_user._ENVIRONMENT, "LOCPATH"))
        monkeypatch.setattr(offer, "rejected_settings", lambda *_: [])
        await standby.promotion.promote(settings=NO_WAIT)
        assert await missed_logins(cluster_of(standby)) == 0


async def test_a_database_that_is_newer_than_the_record_is_checked_in_a_switch():
    async with site() as env, running_standby(env) as standby:
        await move_to_other_machine(env.primary)
        protect = await env.protect()
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        await create_desk(env.primary, locale=MISSING)
        env.primary.server.kill()
        protect.kill()
        await standby.promotion.complete(*await fence_log(env))
        assert MISSING in machine_faults(standby.data_dir)[0]
        await standby.promotion.promote(settings=NO_WAIT)
        assert await cluster_of(standby).sql("SELECT datname FROM pg_database WHERE NOT datallowconn ORDER BY 1") == [
            ("desk",),
            ("template0",),
        ]


async def test_the_past_copy_finds_the_rows_that_its_indexes_would_miss():
    async def prepare(here):
        await move_to_other_machine(here.primary)
        await here.primary.sql(
            f"""CREATE COLLATION local (locale = '{SAME_NAME}');
                CREATE TABLE users (login text COLLATE local PRIMARY KEY, visits int DEFAULT 0);
                INSERT INTO users {LOGINS}; ANALYZE users"""
        )

    async with records_site(prepare=prepare) as here:
        before = await here.now()
        logins = await here.sql("UPDATE users SET visits = 1 WHERE login LIKE '%X_9' RETURNING login")
        assert len(logins) > 3
        for (login,) in logins:
            await here.restore("users", login, before)
        assert await here.sql("SELECT count(*), sum(visits) FROM users") == [(2000, 0)]


async def test_nodes_that_sort_differently_are_named():
    async with cluster(18, all_databases=True) as one, cluster(18, all_databases=True) as two:
        ports = one.server.port, two.server.port
        dsn = one.dsn().replace("127.0.0.1", "127.0.0.1,127.0.0.1").replace(str(ports[0]), "{},{}".format(*ports))
        for node in (one, two):
            await create_desk(node)
        assert await replica_order.of_nodes(dsn, "test", 60) == {"sort-order": None}
        await move_to_other_machine(two)
        (reason,) = (await replica_order.of_nodes(dsn, "test", 60)).values()
        assert f"differently on 127.0.0.1:{ports[0]} than on 127.0.0.1:{ports[1]}" in reason.text


async def test_a_cluster_in_sql_ascii_is_checked_and_protected():
    async with site(settings={"fsync": "on"}) as env:
        await env.primary.sql(
            "SET synchronous_commit = local; UPDATE pg_database SET encoding = 0, datlocprovider = 'c', "
            "datlocale = NULL, datcollversion = NULL"
        )
        await env.protect()
        await env.done("snapshot")
        assert (await env.done("check"))["ready"]
        await env.status_when(lambda status: status["protection"] == "protected")
