"""The past copy: its isolation and removal, the logs that it can follow, and `find` and `history`."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import suppress
from datetime import timedelta
from unittest.mock import patch

import psutil
import psycopg
import pytest
import pytest_asyncio

from tests.support.postgres.cluster import BOTH, SUPERUSER
from tests.support.processes import has_ended
from tests.support.undo.site import SILENT, records_site, transaction_id
from tests.support.waiting import until
from threefold.features.undo.past.past_copy import PastCopy, PastLogin
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.parsing.time_text import iso

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]


def own_folder(site, name):
    path, account = site.home / name, site.primary.server.account
    path.mkdir()
    os.chown(path, account.uid, account.gid)
    return path


async def reach_outside(site):
    """Settings that a standby would act on, and a tablespace."""
    space = own_folder(site, "space")
    await site.primary.sql(f"CREATE TABLESPACE space LOCATION '{space}'")
    await site.primary.set(restore_command=f"touch {space}/reached; false", primary_conninfo=f"host={space}")


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def here(request):
    async with records_site(request.param, prepare=reach_outside, wal_segment_size=2**20) as running:
        yield running


def postmaster(copy):
    return psutil.Process(int((copy / "data/postmaster.pid").read_text().split()[0]))


async def test_the_copy_is_a_private_standby_that_reaches_nothing(here):
    await here.sql("CREATE TABLE far (v text) TABLESPACE space; INSERT INTO far VALUES ('far away')")
    assert (await here.records.find(SILENT, "far away", await here.now())).rows
    (copy,) = here.copies()
    server = postmaster(copy)
    assert server.net_connections("inet") == []
    for child in server.children():
        with suppress(psutil.NoSuchProcess):  # the backend of the search may end now
            assert child.net_connections("inet") == []
    assert (copy / "data").stat().st_mode & 0o077 == 0
    assert all(link.resolve().is_relative_to(copy) for link in copy.glob("data/pg_tblspc/*"))
    with psycopg.connect(host=str(copy / "data"), user=SUPERUSER, dbname="postgres") as past:
        assert past.execute("SELECT pg_is_in_recovery(), current_setting('primary_conninfo')").fetchone() == (True, "")
    assert not (here.site.home / "space/reached").exists()
    await here.records.release()
    assert (here.copies(), has_ended(server)) == ([], True)


async def test_a_tablespace_that_is_newer_than_the_snapshot_stays_untouched(here):
    space = own_folder(here.site, "newer")
    await here.sql(f"CREATE TABLESPACE newer LOCATION '{space}'")
    await here.sql("CREATE TABLE moved (id int PRIMARY KEY) TABLESPACE newer; INSERT INTO moved VALUES (1)")
    wrong = await here.commit("DELETE FROM moved")
    await here.undo(wrong)
    (copy,) = here.copies()
    outside = [link.resolve() for link in copy.glob("data/pg_tblspc/*") if not link.resolve().is_relative_to(copy)]
    assert not outside, f"the replay writes into {outside}"
    assert await here.sql("TABLE moved") == [(1,)]


@pytest.mark.parametrize(("major", "megabytes"), [(18, 64), (15, 1024)])
async def test_the_copy_opens_on_an_unusual_server(major, megabytes):
    """Large segments, and more replication origins than PostgreSQL allows by default."""
    origins = "max_active_replication_origins" if major >= 18 else "max_replication_slots"
    advance = "SELECT pg_replication_origin_advance('o' || n, '0/1') FROM generate_series(1, 15) n"

    async def prepare(site):
        await site.primary.sql("SELECT pg_replication_origin_create('o' || n) FROM generate_series(1, 15) n")
        await site.primary.sql(advance)
        await site.primary.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")

    settings = {origins: "30", "min_wal_size": "2GB", "max_wal_size": "2GB"}
    async with records_site(major, prepare=prepare, wal_segment_size=megabytes * 2**20, settings=settings) as here:
        await here.sql("SELECT pg_switch_wal()")
        await here.undo(await here.commit("DELETE FROM t"))
        assert await here.sql("TABLE t") == [(1,)]


async def test_a_role_that_cannot_log_in_is_reported_when_the_whole_log_is_replayed(here):
    await here.records.release()
    past, login = here.records._past, PastLogin("postgres", 5, ["absent"], {})
    stored = await past.open(SILENT)
    with spy(PastCopy, "_connect") as attempts, pytest.raises(Unavailable, match='role "absent" does not exist'):
        await past._at(stored, await stored.position_at(await here.now()), login, frozenset(), SILENT)
    assert attempts.call_count > 1


async def test_databases_and_tablespaces_are_moved_and_dropped_around_the_transaction(here):
    await here.records.release()
    space = own_folder(here.site, "passing")
    for statement in [
        f"CREATE TABLESPACE passing LOCATION '{space}'",
        "CREATE DATABASE other TABLESPACE passing",
        "ALTER DATABASE other SET TABLESPACE space",
        "ALTER DATABASE template1 SET TABLESPACE passing",
        "ALTER DATABASE template1 SET TABLESPACE pg_default",
        "CREATE TABLE wanders (id int PRIMARY KEY) TABLESPACE passing; INSERT INTO wanders VALUES (1), (2)",
    ]:
        await here.sql(statement)
    async with await here.connect() as connection:
        await connection.execute("DELETE FROM wanders WHERE id = 1; ALTER TABLE wanders SET TABLESPACE space")
        await here.sql("DROP DATABASE other")
        first = await transaction_id(connection)
    await here.sql("DROP TABLESPACE passing")
    await here.sql(f"CREATE TABLESPACE again LOCATION '{space}'")
    second = await here.commit("DELETE FROM wanders")
    await here.sql("DROP TABLESPACE again")
    changed = space.stat().st_ctime_ns
    for wrong in (second, first):
        await here.undo(wrong)
    assert await here.sql("TABLE wanders ORDER BY 1") == [(1,), (2,)]
    assert (space.stat().st_ctime_ns, list(space.iterdir())) == (changed, [])


async def test_a_record_returns_from_the_moment_before_its_database_was_dropped(here):
    async def create(rows):
        await here.sql("CREATE DATABASE shop")
        with psycopg.connect(here.site.primary.dsn(dbname="shop")) as connection:
            connection.execute(f"CREATE TABLE t AS SELECT generate_series(1, {rows}) id; ALTER TABLE t ADD UNIQUE (id)")

    await create(1)
    moment = await here.now()
    await here.sql("DROP DATABASE shop")
    await create(0)
    await here.records.release()
    report = await here.json("restore", "t", "1", "--to", moment.isoformat(), "--database", "shop")
    assert [table["inserted_back"] for table in report.get("tables", ())] == [1], report


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
async def test_a_killed_command_changes_nothing_and_its_copy_is_removed(here, number):
    await here.records.release()
    await here.sql("DROP TABLE IF EXISTS k; CREATE TABLE k (id int PRIMARY KEY); INSERT INTO k VALUES (1), (2)")
    wrong = await here.commit("DELETE FROM k")
    async with await here.connect() as other:
        await other.execute("INSERT INTO k VALUES (2)")
        process = here.start("undo", wrong, "--apply", THREEFOLD_RECORDS__LOCK_TIMEOUT="5m")
        await until(
            lambda: here.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), "the write", 60, lambda: process.output
        )
        await here.json("changes")  # leaves the copy of a running command alone
        server = postmaster(*here.copies())
        process.signal(number)
        await process.ended()
        await other.rollback()
    if number == signal.SIGKILL:
        assert here.copies()
        await here.json("changes")
    assert (here.copies(), has_ended(server), await here.sql("TABLE k")) == ([], True, [])


async def test_find_gives_the_key_of_a_row_that_is_gone(here):
    await here.sql("""CREATE TABLE "Люди" (land text, id int, first text, last text, PRIMARY KEY (id, land));
        INSERT INTO "Люди" VALUES ('D,E', 7, 'Özlem', 'O''Neil (50%)'), ('FR', 8, 'Özlem', 'Other')""")
    moment = await here.now()
    wrong = await here.commit('DELETE FROM "Люди"')
    for text in ("o'neil özlem", "(50%)", "O\u0308ZLEM neil"):
        (match,) = (await here.records.find(SILENT, text, moment)).rows
        assert (match.table, match.key) == ("public.Люди", '7,"D,E"')
    assert (await here.records.find(SILENT, "özlem", moment, limit=1)).more
    assert (await here.records.find(SILENT, "ö.lem", moment)).rows == ()
    await here.undo(wrong, table=match.table, keys=(match.key,))
    assert await here.sql('SELECT id FROM "Люди"') == [(7,)]


@pytest.mark.parametrize(("kind", "key", "other"), [("int", "70001", "70002"), ("date", "2026-01-02", "2026-01-03")])
async def test_history_has_each_version_with_its_transaction(here, kind, key, other):
    await here.sql("DROP TABLE IF EXISTS h")
    since, expected = await here.now(), []
    for statement, action, value in [
        (f"CREATE TABLE h (id {kind} PRIMARY KEY, v text); INSERT INTO h VALUES ('{other}', 'z')", None, None),
        (f"INSERT INTO h VALUES ('{key}', 'a')", "inserted", "a"),
        ("SAVEPOINT s; DELETE FROM h; ROLLBACK TO s; UPDATE h SET v = v", None, None),
        ("SAVEPOINT s; UPDATE h SET v = 'b'; RELEASE s", "updated", "b"),
        ("CLUSTER h USING h_pkey", None, None),
        ("UPDATE h SET v = 'c'", "updated", "c"),
        (f"DELETE FROM h WHERE id = '{key}'", "deleted", None),
        (f"INSERT INTO h VALUES ('{key}', 'd')", "inserted", "d"),
        ("TRUNCATE h", "deleted", None),
    ]:
        number = await here.commit(statement)
        expected += [(action, number, value)] if action else []
    versions = (await here.records.history(SILENT, "h", key, since)).versions
    assert [(each.action, each.transaction, each.values.get("v")) for each in versions] == expected


async def actions(here, table, key, since):
    versions = (await here.records.history(SILENT, table, key, since)).versions
    return [(each.action, each.values.get("v")) for each in versions]


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def test_history_has_an_insert_that_waited_for_the_delete(here):
    await here.sql("CREATE TABLE raced (id int PRIMARY KEY, v text); INSERT INTO raced VALUES (177, 'a')")
    since = await here.now()
    async with await here.connect() as deleter:
        await deleter.execute("DELETE FROM raced")
        insert = asyncio.create_task(here.commit("INSERT INTO raced VALUES (177, 'b')"))
        await until(lambda: here.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), "the insert", 60)
    await insert
    assert await actions(here, "raced", "177", since) == [("existed", "a"), ("deleted", None), ("inserted", "b")]


@pytest.mark.parametrize(
    ("end", "key", "first"), [("COMMIT", "1", "existed"), ("ROLLBACK", "1", "existed"), ("COMMIT", "2", "inserted")]
)
async def test_history_of_a_table_that_is_locked_at_its_start(here, end, key, first):
    await here.sql("DROP TABLE IF EXISTS l; CREATE TABLE l (id int PRIMARY KEY, v text); INSERT INTO l VALUES (1, 'a')")
    async with await here.connect() as owner:
        await owner.execute("ALTER TABLE l ADD z int; INSERT INTO l VALUES (2, 'a')")
        await here.commit("CREATE TABLE unrelated (); DROP TABLE unrelated")
        since = await here.now()
        await owner.execute(end)
    await here.commit("UPDATE l SET v = 'b'")
    assert await actions(here, "l", key, since) == [(first, "a"), ("updated", "b")]


async def test_history_skips_other_rows_and_keeps_its_session_until_the_schema_changes(here):
    await here.sql("CREATE TABLE small (a int2, id int8, n int8, PRIMARY KEY (id, a)); INSERT INTO small VALUES (1, 3)")
    since = await here.now()
    await here.sql("DELETE FROM small")
    for other in range(10, 30):
        await here.sql(f"INSERT INTO small VALUES (1, {other}, 3); UPDATE small SET n = 3")
    await here.sql("INSERT INTO small VALUES (1, 3)")
    await here.sql("DELETE FROM small WHERE id = 3")
    await here.sql("ALTER TABLE small ADD v text")
    await here.sql("CHECKPOINT")  # the next row is logged in a page image
    await here.sql("INSERT INTO small VALUES (1, 3, NULL, 'new')")
    with spy(PastCopy, "advance") as steps, spy(PastCopy, "session") as sessions:
        found = await actions(here, "small", "3,1", since)
    assert found == [("existed", None), ("deleted", None), ("inserted", None), ("deleted", None), ("inserted", "new")]
    assert sessions.call_count < steps.call_count < 10


async def test_the_first_moment_is_accepted_as_it_is_shown(here):
    await here.sql("CREATE TABLE early (id int PRIMARY KEY)")
    shown = (await here.records.history(SILENT, "early", "1")).since.replace(microsecond=0)
    assert (await here.records.find(SILENT, "anything", shown)).rows == ()
    stored = await here.records._past.open(SILENT)
    with pytest.raises(Refused, match=f"the earliest moment is {iso(shown)}"):
        await stored.position_at(shown - timedelta(microseconds=1))
    with pytest.raises(Refused) as refused:
        stored.plan(1)
    assert "later time" not in refused.value.hint


async def test_find_ranks_the_record_that_was_asked_for_first(here):
    await here.sql("""CREATE TABLE ranked (id int PRIMARY KEY, a text, b text); INSERT INTO ranked VALUES
        (1, 'Client 590', ''), (59, 'Ada Client 57', ''), (3, 'Ada Client 59', ''), (4, '59', 'Client'),
        (5, 'client 59', '')""")
    moment = await here.now()
    for limit, keys in ((9, ["5", "4", "3", "59", "1"]), (1, ["5"])):
        found = await here.records.find(SILENT, "Client 59", moment, "ranked", limit)
        assert [row.key for row in found.rows] == keys


async def test_find_allows_accents_if_no_row_has_the_words_as_typed(here):
    await here.sql("""CREATE TABLE names (id int PRIMARY KEY, v text, city text);
        INSERT INTO names VALUES (1, 'MÜLLER', 'Bonn'), (2, 'René', 'Łódź'), (3, 'Rene', NULL)""")
    moment = await here.now()
    for text, keys in {"Muller bonn 1": ["1"], "rene": ["3"], "rené lodz": ["2"], "M.ller": []}.items():
        assert [row.key for row in (await here.records.find(SILENT, text, moment, "names")).rows] == keys


async def test_find_scans_a_large_table_in_parallel_and_folds_only_texts(here):
    await here.sql("""CREATE TABLE large (id int PRIMARY KEY, v text) WITH (fillfactor = 10);
        INSERT INTO large SELECT n, repeat('Word ', 99) FROM generate_series(1, 1200) n; ANALYZE large""")
    plans, rows = [], UndoSession.rows

    async def explaining(session, query, *params):
        if "FROM ONLY public.large" in query:
            plans.append(str(await rows(session, f"EXPLAIN {query}")))
        return await rows(session, query, *params)

    with patch.object(UndoSession, "rows", explaining):
        (match,) = (await here.records.find(SILENT, "word 1199", await here.now(), "large")).rows
    (plan,) = plans
    assert (match.key, "Parallel Seq Scan" in plan, plan.count("lower(")) == ("1199", True, 1)


@pytest.mark.parametrize("major", BOTH)
async def test_a_snapshot_during_many_subtransactions_is_replaced_by_an_older_one_or_reported(major):
    writers = []

    async def overflow(site):
        await site.primary.sql("CREATE TABLE IF NOT EXISTS t (id serial PRIMARY KEY)")
        writers.append(await psycopg.AsyncConnection.connect(site.primary.dsn()))
        await writers[-1].execute("SAVEPOINT s; INSERT INTO t DEFAULT VALUES; RELEASE s;" * 70)

    async with records_site(major, prepare=overflow, wal_segment_size=2**20) as here, asyncio.timeout(60):
        async with writers.pop():
            with pytest.raises(Unavailable, match="more than 64 subtransactions"):
                await here.records.find(SILENT, "1", await here.now())
        assert here.copies() == []
        await here.sql("CHECKPOINT")
        await overflow(here.site)
        async with writers.pop():
            await here.site.done("snapshot")
            wrong = await here.commit("DELETE FROM t")
        assert (await here.undo(wrong)).rows_written == 70


async def test_a_slow_replay_is_awaited(here):
    await here.records.release()
    start = PastCopy._start

    async def start_and_pause_the_replay(copy):
        await start(copy)
        server, children = psutil.Process(copy._server.pid), []
        while not any("startup" in " ".join(child.cmdline()) for child in children):
            children = server.children()
        for child in children:
            child.suspend()
            asyncio.get_running_loop().call_later(2, child.resume)

    with patch.object(PastCopy, "_start", start_and_pause_the_replay):
        assert (await here.records.find(SILENT, "absent", await here.now())).rows == ()


@pytest.mark.parametrize("major", BOTH)
async def test_undo_across_a_snapshot_higher_limits_and_a_recovery_with_one_store_lost(major):
    async with records_site(major) as here:
        site = here.site
        await here.sql("CREATE TABLE t (id int PRIMARY KEY, a int, b int); INSERT INTO t VALUES (1, 1, 1)")
        async with await here.connect() as connection:
            await connection.execute("UPDATE t SET a = 0")
            await site.done("snapshot")
            first = await transaction_id(connection)
        site.processes[0].kill()
        site.destroy_primary()
        await site.recover("--set", "max_connections=120")
        await site.protect()
        await site.sync()
        second = await here.commit("UPDATE t SET b = 0")
        site.stores["S2"].kill()
        for wrong in (second, first):
            await here.undo(wrong)
        assert await here.sql("TABLE t") == [(1, 1, 1)]
