"""The regular lookup of the files that rows refer to, with a real PostgreSQL and a real folder."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

import pytest

from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.storage.files import keeping, memory_set, write_files
from threefold.health.checks.coverage import survey
from threefold.health.facts.fact_cache import FactCache
from threefold.health.status.status_checks import read_applications
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.applications.left_out import Coverage
from threefold.protect.files.rows import row_queries
from threefold.protect.files.rows.elsewhere import find_elsewhere
from threefold.protect.files.rows.row_findings import RowSource, without_files
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.files_agent import Agent
from threefold.protect.files.storing.row_lookup import LookupPauses, Ready, RowLookup
from threefold.protect.files.watching.observer import ProtectedSet
from threefold.protect.files.wiring.files_rows import coverage_of, references_by_database, row_source
from threefold.protect.reports.files_beacon import AgentStatus, SetStatus, write_agent
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import NO_LIMIT, Horizon
from threefold.storage.files.compaction import compact
from threefold.storage.files.file_version import Kind

PACE = LookupPauses(first_s=0, second_look_s=0.123, poll_s=0.01)
ROWS = RowSource("postgres", "SELECT name AS path FROM uploads")
APPLICATIONS = {
    "chatwoot": """
        CREATE TABLE active_storage_blobs (id int, key text, byte_size int, checksum text, service_name varchar, x int);
        CREATE TABLE active_storage_attachments AS SELECT generate_series(1, 3) AS blob_id;
        INSERT INTO active_storage_blobs (id, service_name) VALUES (1, 'test'), (2, 'amazon'), (4, 'google')""",
    "odoo": """
        CREATE TABLE ir_attachment (store_fname varchar, file_size int, checksum text);
        INSERT INTO ir_attachment VALUES (NULL), ('s3://bucket/Smith.pdf'), ('r2/media/Smith.pdf')""",
    "zammad": """
        CREATE TABLE store_files (sha text, provider varchar);
        INSERT INTO store_files VALUES ('a', 'DB'), ('b', 'S3')""",
}


class Pausing(SystemClock):
    """Runs ``meanwhile`` instead of the pause before the second look."""

    meanwhile = None
    ahead = timedelta()

    def now(self):
        return super().now() + self.ahead

    async def sleep(self, seconds):
        if seconds != PACE.second_look_s:
            await super().sleep(seconds)
        elif self.meanwhile:
            await self.meanwhile()


@asynccontextmanager
async def looking(dsn, root, rows=ROWS, exclude=(), accept=()):
    stores = memory_set()
    async with keeping(stores, root, exclude=exclude) as running:
        stores.clock = Pausing()
        protected = ProtectedSet(stores, FolderSource(root, exclude), str(root), accept=accept)
        lookup = RowLookup(
            protected, rows, lambda: (s := running.keeper.stored) and Ready(dsn, s, 0, running.keeper.lacking), PACE
        )
        yield lookup, running, stores.clock


async def status_after(lookup):
    await lookup.look()
    return lookup.added_to(SetStatus("attachments", "", True))


async def test_only_files_that_stay_missing_are_a_problem(tmp_path):
    root = tmp_path / "set"
    write_files(tmp_path, {"set/a/1": b"1", "set/tmp/excluded": b"", "outside/2": b"2"})
    for link, target in {"relative": "a", "absolute": root / "a", "out": "../outside", "loop": "loop"}.items():
        (root / link).symlink_to(target)
    present = ["a/1", "./a//1", "relative/1", "absolute/../a/1", f"{root}/a/1", "open"]
    async with cluster(18) as server, looking(server.dsn(), root, exclude=["tmp"]) as (lookup, running, clock):
        insert = partial(server.sql, "INSERT INTO uploads SELECT unnest(%s::text[])")
        await server.sql("CREATE TABLE uploads (name text)")
        await insert([[*present, "late", "deleted"]])

        async def go_on():
            write_files(root, {"late": b""})
            await server.sql("UPDATE uploads SET name = 'newest' WHERE name = 'deleted'")

        clock.meanwhile = go_on
        with (root / "open").open("wb"):
            assert await status_after(lookup) == SetStatus("attachments", "", True)
        await insert([["a", "out/2", "loop", "../outside/2", "tmp/excluded", *(f"new/{n}" for n in range(300))]])
        (problem,) = (await status_after(lookup)).problems
        assert (problem.kind, '"rows:attachments@306"' in problem.remedy) == ("rows-without-files", True)

        await server.sql("ALTER TABLE uploads RENAME TO other")
        assert await lookup.look() < PACE.regular_s
        failed = await status_after(lookup)
        assert (failed.problems, "does not exist" in failed.notes[0]) == ((problem,), True)

        await server.sql("CREATE TABLE uploads AS SELECT 'newest' AS name")
        write_files(root, {"newest": b""})
        await running.idle()
        assert await status_after(lookup) == SetStatus("attachments", "", True)
        assert await lookup.look() == PACE.regular_s


async def test_an_upload_that_never_returned_is_excused_until_its_file_is_stored(tmp_path):
    write_files(tmp_path, {"set/a": b"1"})
    async with cluster(18) as server, looking(server.dsn(), tmp_path / "set") as (lookup, running, _):
        running.keeper._recorder.gaps.add_lacking({"unsaved"})
        await server.sql("CREATE TABLE uploads AS SELECT 'unsaved' AS name")
        assert await status_after(lookup) == SetStatus("attachments", "", True)

        write_files(tmp_path, {"set/unsaved": b"uploaded again"})
        await running.idle()
        (tmp_path / "set/unsaved").unlink()
        await running.idle()
        assert (await status_after(lookup)).missing_files == 1

        stores = running.keeper._set.stores
        await running.stop()
        for has_versions in (True, False):  # as a drill and a recovery see it, before and after the file has expired
            async with open_catalogue(stores) as catalogue:
                moment = catalogue.moment_at(None)
                assert any(each.kind is Kind.FILE for each in catalogue.versions(b"unsaved")) is has_versions
                assert catalogue.unsaved(moment, {"unsaved", "listed"}) == {"listed"}
            await compact(stores.another(), Horizon(moment.line, NO_LIMIT, stores.clock.now() + timedelta(days=9)))


@pytest.mark.parametrize(
    ("missing", "key", "is_problem"),
    [
        (3, "rows:a@3", False),
        (2, "rows:a@3", False),
        (4, "rows:a@3", True),
        (1, "rows:b@3", True),
        (9, "rows:*", False),
    ],
)
def test_accepted_losses_do_not_hide_a_new_one(missing, key, is_problem):
    found = without_files("a", missing, [key])
    assert (bool(found.problems), bool(found.accepted)) == (is_problem, not is_problem)


async def test_only_a_set_with_a_query_is_looked_up():
    sets = [FileSet(name=name, path="/x", database="crm", references=name) for name in "ab"]
    sets.append(FileSet(name="c", path="s3://bucket", database="crm"))
    expected = [RowSource("crm", "a", "/x"), RowSource("crm", "b", "/x"), None]
    settings = Settings.model_construct(files=sets)
    assert [row_source(each, settings) for each in sets] == expected
    assert await references_by_database(settings, "") == {"crm": ["a", "b"]}


def protected_set(root, accept=()):
    stores = memory_set()
    stores.clock = Pausing()
    return ProtectedSet(stores, FolderSource(root, ()), str(root), accept=accept, rows=ROWS)


async def test_the_pause_doubles_while_the_same_number_is_missing(tmp_path, monkeypatch):
    lookup, counts = RowLookup(protected_set(tmp_path), ROWS, lambda: None), [3, 3, 3, 3, 3, 3, 4, 0]
    monkeypatch.setattr(lookup, "_find_missing", lambda: asyncio.sleep(0, counts.pop(0)))
    assert [await lookup.look() for _ in range(8)] == [300, 600, 1200, 2400, 3600, 3600, 300, 3600]


@pytest.mark.parametrize("ready", [None, Ready("port=none", None, 0)], ids=["backlog", "failure"])
async def test_a_day_without_a_lookup_is_a_problem(tmp_path, ready):
    protected = protected_set(tmp_path)
    lookup, seen = RowLookup(protected, ROWS, lambda: ready), []
    task = asyncio.create_task(lookup.look())
    await (task if ready else asyncio.sleep(0))
    for hours in (23, 24):
        protected.stores.clock.ahead = timedelta(hours=hours)
        status = lookup.added_to(SetStatus("attachments", "", True))
        seen.append((len(status.notes), [each.kind for each in status.problems]))
    await cancel_and_wait(task)
    assert seen == [(1, []), (1, ["lookup-fails"])]
    assert '"lookup:attachments"' in status.problems[0].remedy


@pytest.mark.parametrize(
    ("accept", "kinds"), [((), ["rows-without-files", "lookup-fails"]), (("rows:attachments@3", "lookup:*"), [])]
)
async def test_an_agent_continues_with_the_findings_of_the_previous_beacon(tmp_path, accept, kinds):
    protected = protected_set(tmp_path, accept)
    stores, before = protected.stores, (protected.stores.clock.now() - timedelta(days=2)).isoformat()
    found = SetStatus("attachments", "", True, missing_files=3, lookup_fails_since=before)
    beacon = AgentStatus("threefold_files", "", 1, before, "stopped", sets=(found,))
    await write_agent(stores.stores, beacon, stores.keyring, stores.clock)
    agent, written = Agent("threefold_files", [protected], None), asyncio.Queue()
    agent._primary, agent._write = object(), written.put
    publishing = asyncio.create_task(agent._publish())
    (first,) = (await written.get()).sets
    await cancel_and_wait(publishing)
    assert ([each.kind for each in first.problems], len(first.accepted)) == (kinds, 2 - len(kinds))
    assert (first.missing_files, first.lookup_fails_since) == (3, before)


def test_literals_and_comments_name_no_table():
    query = r"""SELECT 'it''s users', E'\' users', $x$ users $x$ /* users */ FROM "A""b" -- user's
        JOIN Files"""
    assert row_queries.names_in(query) == ["select", "from", 'A"b', "join", "files"]


@pytest.mark.slow
async def test_the_role_gets_the_columns_of_the_queries_and_can_still_be_dropped(tmp_path):
    places = {"chatwoot": "(amazon)", "odoo": "(s3://, the storage of a module)", "zammad": "(S3)"}
    async with cluster(18, all_databases=True) as server:
        primary, said = ExistingPrimary(server.dsn(user="ours")), []
        administrator = Administrator(f"user={SUPERUSER} dbname=postgres", SystemClock(), said.append)
        administrator.password = PASSWORD
        await administrator.prepare_role(primary)
        await server.sql("CREATE DATABASE crm")
        sql = partial(server.sql, dbname="crm")
        clock = SystemClock()

        def seen(coverage):
            return read_applications(coverage, primary.dsn, FactCache(clock), clock)

        for name, tables in APPLICATIONS.items():
            others = "".join(f"; CREATE TABLE IF NOT EXISTS {each} ()" for each in presets()[name].tables)
            await sql(f"CREATE SCHEMA {name}; SET search_path = {name}; {tables}{others}")
            application = Application(presets()[name], "crm", name)
            rows, denied = RowSource("crm", application.files[0].references), await seen(Coverage())
            assert [each.key for each in denied.gaps] == ["database:crm"] * application.needs_files
            assert denied.notes[0].startswith("not checked whether")
            assert f'GRANT SELECT ON "{name}".' in denied.notes[0]
            await administrator.allow_lookup(primary, "crm", ["SELECT path FROM absent", rows.references])
            assert said[-1].endswith('which fails: relation "absent" does not exist')
            async with looking(primary.dsn, tmp_path, rows) as (lookup, _, _):
                assert await status_after(lookup) == SetStatus("attachments", "", True)
            found = await seen(Coverage(["other"]))
            assert [(each.key, places[name] in each.text) for each in found.gaps] == [("elsewhere:crm", True)]
            assert ["after their rows" in each for each in found.notes] == [True] * (name == "chatwoot")
            if name != "zammad":
                await sql(f"DROP SCHEMA {name} CASCADE")
        assert 'GRANT SELECT ("blob_id") ON "chatwoot"."active_storage_attachments" TO "ours";' in said
        assert '"x"' not in "".join(said)
        for database, gaps in (("crm", 0), (None, 1)):
            bucket = FileSet(name="bucket", path="s3://bucket", database=database)
            assert len((await seen(coverage_of([bucket], ()))).gaps) == gaps

        said.clear()
        await administrator.allow_lookup(primary, "crm", [rows.references])
        assert said == []
        (gap,) = [
            each for each in (await survey(Coverage(), primary.dsn, clock, 20, 20)).gaps if each.kind == "elsewhere"
        ]
        await sql("ALTER TABLE zammad.store_files ENABLE ROW LEVEL SECURITY")
        (unknown,) = (await survey(Coverage(), primary.dsn, clock, 20, 20)).unknown(Coverage())
        assert unknown.id == gap.reason.id
        (counted,) = await find_elsewhere(primary.dsn, [application], clock, 20)
        assert isinstance(counted.error, BadInput)
        assert counted.error.message.startswith("the query for files at another provider is denied")
        assert "BYPASSRLS" in counted.error.hint
        await sql("ALTER TABLE zammad.store_files ALTER sha TYPE varchar(128), DROP provider")
        assert await administrator.drop_role(primary)


async def test_the_query_gives_way_to_a_migration_and_to_the_agents_end():
    async with cluster(18) as server:
        await server.sql("CREATE TABLE uploads AS SELECT 1")

        async def start():
            query = "SELECT pg_sleep(600)::text AS path FROM uploads"
            read = partial(row_queries.read_paths, name="a", query=query, keep=len)
            task = asyncio.create_task(row_queries.on_primary(server.dsn(), "postgres", SystemClock(), read))
            await server.until_waiting("PgSleep")
            return task

        reading = await start()
        await server.sql("ALTER TABLE uploads ADD name text")
        with pytest.raises(Unavailable):
            await reading
        reading = await start()
        await server.sql("CREATE INDEX CONCURRENTLY ON uploads (name)")
        with pytest.raises(Unavailable):
            await reading
        await cancel_and_wait(reading := await start())
        assert reading.cancelled()
