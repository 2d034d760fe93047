"""Undo and restore on a protected site: whole tables, special transactions, privileges, errors and the audit."""

from __future__ import annotations

import asyncio
import re
import signal
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

import pytest
import pytest_asyncio

from tests.support import ROOT
from tests.support.postgres.cluster import WITH_NEWEST, cluster
from tests.support.postgres.wal_log import commit
from tests.support.undo.site import AUTHOR, SILENT, counts, records_site, transaction_id
from tests.support.waiting import until
from threefold.cli.records.records_view import write_report
from threefold.features.undo.records_results import RestoreRequest
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError, Unavailable

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
HOWTO = ROOT / "docs/howto/take-back-a-wrong-change.md"
ORIGINAL = [(1, "a"), (2, "b"), (3, "c")]


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=WITH_NEWEST)
async def shared(request):
    async with records_site(request.param, settings={"max_prepared_transactions": "2"}) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def here(shared):
    await shared.sql("""DROP SCHEMA public CASCADE; CREATE SCHEMA public;
        CREATE TABLE t (id serial PRIMARY KEY, v text); INSERT INTO t (v) VALUES ('a'), ('b'), ('c')""")
    return shared


async def rows(here):
    return await here.sql("SELECT id, v FROM t ORDER BY id")


async def test_preview_shows_values_and_apply_is_audited_and_can_be_taken_back(here):
    wrong = await here.commit("UPDATE t SET v = 'x' WHERE id < 3; DELETE FROM t WHERE id = 3")
    await here.sql("UPDATE t SET v = 'newer' WHERE id = 2")
    damaged, audited = await rows(here), here.records.audit()
    preview = await here.undo(wrong, apply=False)
    assert (await rows(here), here.records.audit()) == (damaged, audited)
    shown = {(e.key, e.outcome): (v.was, v.now, v.becomes) for e in preview.tables[0].examples for v in e.values[-1:]}
    assert shown == {
        ("1", "updated_back"): ("a", "x", "a"),
        ("2", "kept_newer"): ("b", "newer", "newer"),
        ("3", "inserted_back"): ("c", None, "c"),
    }
    done = await here.undo(wrong)
    assert (done.tables, await rows(here)) == (preview.tables, [(1, "a"), (2, "newer"), (3, "c")])
    entry, *earlier = here.records.audit()
    assert (entry.by, entry.transaction, entry.rows, entry.confirmed) == ("Tess", done.new_transaction, 2, True)
    assert earlier == audited
    await here.undo(done.new_transaction, remove_created=True)
    assert await rows(here) == damaged


async def test_truncated_table_returns_and_its_sequence_goes_on(here):
    wrong = await here.commit("UPDATE t SET v = 'y'; TRUNCATE t RESTART IDENTITY; INSERT INTO t (v) VALUES ('x')")
    assert counts(await here.undo(wrong)) == {"public.t": {"updated_back": 1, "inserted_back": 2}}
    await here.sql("INSERT INTO t (v) VALUES ('d')")
    assert await rows(here) == [*ORIGINAL, (4, "d")]


async def test_truncate_of_partitions_and_of_a_table_without_a_key(here):
    await here.sql("""CREATE TABLE p (id int REFERENCES t) PARTITION BY LIST (id);
        CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1); CREATE TABLE p2 PARTITION OF p DEFAULT;
        INSERT INTO p VALUES (1), (1), (2)""")
    await here.undo(await here.commit("TRUNCATE t CASCADE; INSERT INTO t VALUES (1, 'a'); INSERT INTO p VALUES (1)"))
    assert (await rows(here), await here.sql("TABLE p ORDER BY 1")) == (ORIGINAL, [(1,), (1,), (2,)])


async def test_rows_of_a_dropped_table_return_when_it_is_created_again(here):
    wrong = await here.commit("DROP TABLE t")
    assert "public.t no longer exists, so its 3 rows are skipped" in " ".join((await here.undo(wrong)).notes)
    await here.sql("CREATE TABLE t (v text, id int PRIMARY KEY)")
    await here.undo(wrong)
    assert await rows(here) == ORIGINAL


@pytest.mark.parametrize(
    ("within", "later"),
    [
        ("LOCK TABLE t", "VACUUM FULL t"),
        ("CLUSTER t USING t_pkey", "ALTER TABLE t ALTER id TYPE bigint, ALTER v TYPE varchar(9)"),
        ("ALTER TABLE t ADD w int", "CLUSTER t USING t_pkey"),
    ],
)
async def test_locks_and_rewrites_do_not_hide_the_rows(here, within, later):
    wrong = await here.commit(f"DELETE FROM t WHERE id = 1; {within}; UPDATE t SET v = 'x'")
    await here.sql(later)
    report = await here.undo(wrong)
    assert await rows(here) == ORIGINAL
    assert any("schema changes" in note for note in report.notes) == ("ADD" in within)


async def test_a_concurrent_repack_hides_no_rows_and_has_nothing_to_take_back():
    async with records_site(19) as here:
        await here.sql("CREATE TABLE t (id serial PRIMARY KEY, v text); INSERT INTO t (v) VALUES ('a'), ('b'), ('c')")
        async with await here.connect() as connection:
            await connection.execute("LOCK t IN ACCESS SHARE MODE")  # stops REPACK before it swaps the files
            repack = asyncio.create_task(here.sql("REPACK (CONCURRENTLY) t"))
            waits = "SELECT FROM pg_locks WHERE relation = 't'::regclass AND NOT granted"
            await until(lambda: here.sql(waits), "the last step of REPACK")
            await connection.execute("DELETE FROM t WHERE id = 1; UPDATE t SET v = 'x'")
            wrong = await transaction_id(connection)
        await repack
        ((rewrite,),) = await here.sql("SELECT DISTINCT xmin::text::int8 FROM t")
        await here.undo(rewrite)
        assert await rows(here) == [(2, "x"), (3, "x")]
        await here.undo(wrong)
        assert await rows(here) == ORIGINAL


async def test_prepared_transaction(here):
    async with await here.connect() as connection:
        await connection.execute("UPDATE t SET v = 'x'")
        wrong = await transaction_id(connection)
        await connection.execute("PREPARE TRANSACTION 'wrong'")
    await here.sql("COMMIT PREPARED 'wrong'")
    await here.undo(wrong)
    assert await rows(here) == ORIGINAL


async def test_commits_of_others_during_the_transaction_are_kept(here):
    async with await here.connect() as connection:
        for number in range(70):
            await connection.execute(f"SAVEPOINT s; UPDATE t SET v = '{number}' WHERE id = 1; RELEASE s")
        await here.sql("UPDATE t SET v = 'other' WHERE id > 1")
        await connection.execute("UPDATE t SET v = 'x' WHERE id = 2")
        wrong = await transaction_id(connection)
    await here.undo(wrong)
    assert await rows(here) == [(1, "a"), (2, "other"), (3, "other")]


async def test_the_terminal_names_the_rows_that_are_left_out(here):
    report = await here.undo(await here.commit("DELETE FROM t"), keys=("1",), apply=False, rows=1)
    lines = [getattr(line, "text", line) for line in write_report(report, ["undo"], "", 1)]
    assert "  public.t, 2 rows deleted: key 2 (b); ..." in lines
    assert "To list all rows that are left out, preview with --rows 2." in lines


async def test_restore_brings_one_record_with_its_rows(here):
    await here.sql("CREATE TABLE c (t int REFERENCES t ON DELETE CASCADE); INSERT INTO c VALUES (1), (1), (2)")
    await here.sql("UPDATE pg_class SET relpages = 5000 WHERE oid = 'c'::regclass")
    await here.sql("CREATE TABLE small (t int REFERENCES t)")
    moment = await here.now()
    await here.sql("TRUNCATE t CASCADE")  # its lock is in the log before its commit
    report = await here.restore("T", 1, moment)
    await here.sql("DROP TABLE small")
    assert (await rows(here), await here.sql("TABLE c")) == ([(1, "a")], [(1,), (1,)])
    assert report.notes[0].endswith("have no index: public.c (t)")
    with pytest.raises(NotFound, match="had no row with key 9"):
        await here.restore("t", 9, moment)
    with pytest.raises(Refused, match="does not reach back") as early:
        await here.restore("t", 1, moment - timedelta(days=1))
    assert re.fullmatch(r"give \S+:\d\dZ or a later time", early.value.hint)
    with pytest.raises(BadInput, match="in the future"):
        await here.restore("t", 1, moment + timedelta(hours=1))


async def test_a_restore_overwrites_only_what_its_preview_has_shown(here):
    moment = (await here.now()).isoformat()
    wrong = await here.commit("UPDATE t SET v = 'bad'")
    blind = here.start("restore", "t", 1, "--to", moment, "--apply")
    assert await blind.ended() == 3
    assert blind.output.index(f"records undo {wrong} --table") < blind.output.index("--confirm")
    await here.sql("UPDATE t SET v = 'newer' WHERE id = 1")
    request = RestoreRequest("t", ("1",), datetime.fromisoformat(moment), apply=True)
    shown = re.search(r"--confirm (\w+)", blind.output)[1]
    again = await here.records.restore(SILENT, replace(request, confirm=shown), AUTHOR)
    assert (again.applied, again.instead.transaction, (await rows(here))[0]) == (False, wrong, (1, "newer"))
    await here.json("restore", "t", 1, "--to", moment, "--confirm", again.code, "--apply")
    assert (await rows(here))[0] == (1, "a")


async def test_rows_return_only_to_their_own_parent_also_after_its_undo(here):
    await here.sql("CREATE TABLE c (t int REFERENCES t); INSERT INTO c VALUES (1), (2), (3)")
    children = await here.commit("DELETE FROM c")
    await here.sql("UPDATE t SET v = 'renamed'")
    parents = await here.commit("DELETE FROM t WHERE id > 1")
    await here.sql("INSERT INTO t VALUES (3, 'new')")
    await here.undo(parents)
    assert counts(await here.undo(children)) == {"public.c": {"inserted_back": 2, "parent_gone": 1}}
    emptied = await here.commit("TRUNCATE t CASCADE")
    await here.sql("INSERT INTO t VALUES (1, 'new')")
    await here.undo(emptied)
    assert await here.sql("TABLE c") == [(2,)]


async def test_a_locked_row_is_named_and_nothing_changes(here):
    wrong = await here.commit("UPDATE t SET v = 'x'")
    async with await here.connect() as other:
        await other.execute("SELECT FROM t WHERE id = 2 FOR UPDATE")
        with pytest.raises(Unavailable, match=r"public.t, key 2: .*lock timeout"):
            await here.undo(wrong)
    assert await here.sql("SELECT DISTINCT v FROM t") == [("x",)]


@pytest.mark.parametrize(
    "kind", ["TRIGGER x AFTER UPDATE ON t", "CONSTRAINT TRIGGER x AFTER UPDATE ON t INITIALLY DEFERRED"]
)
async def test_an_error_in_a_trigger_is_named_and_nothing_changes(here, kind):
    wrong = await here.commit("UPDATE t SET v = 'x'; DELETE FROM t WHERE id = 1")
    await here.sql(f"""CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE $$month is closed$$; END';
        CREATE {kind} FOR EACH ROW WHEN (NEW.id = 3) EXECUTE FUNCTION f()""")
    with pytest.raises(ThreefoldError, match=r"public.t, key 3: month is closed"):
        await here.undo(wrong)
    assert await rows(here) == [(2, "x"), (3, "x")]


async def test_a_commit_that_the_stores_do_not_confirm_is_not_reported_as_done(here):
    wrong, protect = await here.commit("UPDATE t SET v = 'x'"), here.site.processes[0]
    await here.undo(wrong, apply=False)
    protect.signal(signal.SIGSTOP)
    try:
        undo = asyncio.create_task(here.undo(wrong))
        cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = 'COMMIT'"
        await until(lambda: here.sql(cancel), "a waiting commit")
        with pytest.raises(Unavailable, match="is not confirmed"):
            await undo
    finally:
        protect.signal(signal.SIGCONT)
    assert not here.records.audit()[0].confirmed


async def test_requests_that_cannot_work_name_the_cause(here):
    async with await here.connect() as connection:
        unfinished = await transaction_id(connection)
        wrong = await here.commit("UPDATE t SET v = '1' WHERE id = 1")
        with pytest.raises(NotFound, match="still open"):
            await here.undo(unfinished)
        await connection.rollback()
    for number, options, message in [
        (unfinished, {}, "rolled back"),
        (wrong + 1000, {}, "not found"),
        (wrong, {"table": "nothing"}, "table nothing not found"),
        (wrong, {"keys": ("1'; --",)}, "invalid key"),
        (wrong, {"keys": ("2",)}, "changed no row of public.t with key 2"),
    ]:
        with pytest.raises((NotFound, BadInput), match=message):
            await here.undo(number, **options)
    with pytest.raises(BadInput) as several:
        await here.undo(wrong, keys=("1,2",))
    assert "repeat --key" in several.value.hint
    await here.sql("ALTER TABLE t ALTER v TYPE int USING 1")
    with pytest.raises(Refused, match=r"type of column v of public\.t has changed"):
        await here.undo(wrong)


async def test_the_documented_role_suffices_and_is_checked_before_the_recovery(here):
    wrong = await here.commit("UPDATE t SET v = 'x'; DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (9, 'z')")
    create, _password, *grants = re.search(r"```sql\n(.*?)```", HOWTO.read_text(), re.DOTALL)[1].splitlines()
    await here.sql(f"{create} ALTER ROLE threefold_records PASSWORD '...'")
    dsn = f"host=127.0.0.1 port={here.site.primary.server.port} user=threefold_records dbname=postgres"
    role = {"THREEFOLD_RECORDS__DSN": dsn, "THREEFOLD_RECORDS__PASSWORD": "env:WORD", "WORD": "..."}

    async def refusal(*options):
        error = await here.json("undo", wrong, *options, **role)
        assert (error["exit_code"], "restore" in error["steps"]) == (3, False), error
        return error["hint"]

    assert 'GRANT INSERT, SELECT, UPDATE ON "public"."t" TO "threefold_records";' in await refusal()
    await here.sql("".join(grants).replace("shop", "postgres"))
    assert "GRANT DELETE ON" in await refusal("--remove-created")
    await here.sql("ALTER TABLE t ENABLE ROW LEVEL SECURITY")
    await here.sql((await refusal()).partition("run: ")[2])
    assert "restore" in (await here.json("undo", wrong, "--apply", **role))["steps"]
    assert await rows(here) == [*ORIGINAL, (9, "z")]


async def test_the_terminal_shows_values_as_text_within_80_columns(here):
    wrong = await here.commit(r"UPDATE t SET v = E'[red]\x1b[2J\n' || repeat('long ', (id - 1) * 99)")
    process = here.start("undo", wrong, "--quiet")
    assert await process.ended() == 0
    *lines, command = process.output.splitlines()
    assert r'      v: a → "[red]\x1b[2J\n" → a' in lines
    assert max(map(len, lines)) <= 80
    assert command == f"  threefold records undo {wrong} --apply --config {here.site.config}"


async def test_all_kept_rows_are_listed_with_their_names_and_differences(here):
    await here.sql("""ALTER TABLE t ADD name text;
        INSERT INTO t SELECT n, repeat('ä', 310) || 1234 || repeat('z', 300), 'No ' || n
        FROM generate_series(4, 29) n""")
    wrong = await here.commit("UPDATE t SET v = replace(v, '1234', '9999') WHERE id > 3; DELETE FROM t WHERE id = 1")
    await here.sql("UPDATE t SET v = replace(v, '9999', '5555') WHERE id > 4; INSERT INTO t VALUES (1, 'a', 'new')")
    report = await here.undo(wrong, apply=False)
    assert [value.column for value in report.tables[0].examples[-1].values] == ["name"]
    assert "To list all kept and skipped rows, preview with --rows 25." in write_report(report, [], "")
    process = here.start("undo", wrong, "--rows", 25)
    assert await process.ended() == 0
    assert [process.output.count(each) for each in ("ä9999z", "ä5555z", "key 29 (No 29)", "--rows")] == [1, 50, 1, 0]


@pytest.mark.parametrize("shared", [18], indirect=True)
async def test_an_interrupt_says_what_is_known(here):
    wrong, protect = await here.commit("UPDATE t SET v = 'x'"), here.site.processes[0]

    async def waits(event):
        query = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'threefold records' AND wait_event = %s"
        await until(lambda: here.sql(query, [event]), event)

    for at_commit, message in ((False, "interrupted: nothing was changed"), (True, "interrupted during the commit")):
        async with await here.connect() as other:
            await other.execute("SELECT FROM t FOR UPDATE")
            process = here.start("undo", wrong, "--apply", THREEFOLD_RECORDS__LOCK_TIMEOUT="60s")
            await waits("transactionid")
            try:
                if at_commit:
                    protect.signal(signal.SIGSTOP)
                    await other.rollback()
                    await waits("SyncRep")
                process.signal(signal.SIGINT)
                assert (await process.ended(), message in process.output) == (130, True), process.output
            finally:
                protect.signal(signal.SIGCONT)


async def test_the_only_database_with_tables_is_used_and_its_changes_are_marked():
    async def prepare(site):
        await site.primary.sql("CREATE DATABASE shop")
        await commit(site.primary, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)", "shop")

    async with records_site(prepare=prepare) as here:
        moment, wrong = await here.now(), await commit(here.site.primary, "DELETE FROM t WHERE id = 1", "shop")
        assert (await here.records.find(SILENT, "Ada", moment)).database == "shop"
        undo = (await here.undo(wrong)).new_transaction
        found = await here.records.changes(SILENT, since=moment - timedelta(hours=1))
        assert [(each.too_old, *each.marks) for each in found.transactions] == [
            (True,),
            (False, f"this is an undo of transaction {wrong}"),
            (False, f"taken back by transaction {undo}"),
        ]
        await here.sql("CREATE DATABASE wiki")
        with pytest.raises(BadInput, match="postgres has no tables") as unclear:
            await here.restore("t", 1, moment)
        assert "shop, wiki" in unclear.value.hint


async def test_another_server_is_refused(here):
    async with cluster(18, fresh=True) as other:
        dsn = f"host=127.0.0.1 port={other.server.port} user=admin dbname=postgres"
        error = await here.json("undo", 700, "--apply", THREEFOLD_RECORDS__DSN=dsn)
    assert "another server" in error["error"]


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
async def test_another_database_with_its_own_encoding_and_formats(here, encoding):
    name = encoding.lower()
    sql = partial(here.site.primary.sql, dbname=name)
    await here.sql(f"CREATE DATABASE {name} ENCODING {encoding} LOCALE_PROVIDER libc LOCALE 'C' TEMPLATE template0")
    await sql(r"""CREATE TABLE t (id int PRIMARY KEY, v text, at timestamptz, span interval);
        INSERT INTO t VALUES (1, E'M\374ller', '2026-03-04 10:00+00', '-1 day +2 hours');
        CREATE TABLE old AS TABLE t""")
    damage = "UPDATE t SET v = v || 'x', at = at + '1 h', span = span * 2 RETURNING pg_current_xact_id()::text::int"
    ((wrong,),) = await sql(damage)
    for setting in ("TimeZone = 'Asia/Kolkata'", "DateStyle = 'German'", "IntervalStyle = 'sql_standard'"):
        await here.sql(f"ALTER DATABASE {name} SET {setting}")
    assert (await here.undo(wrong)).database == name
    assert await sql("SELECT count(*) FROM t NATURAL JOIN old") == [(1,)]
