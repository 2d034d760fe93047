"""A database from a machine that sorts differently, or has more, is right on this one or is not opened."""

from __future__ import annotations

import json
import subprocess
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock

import pytest

from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.postgres.cluster import BOTH, QUICK, Cluster, cluster
from tests.support.postgres.other_locale import MISSING, create_desk, missed_logins, move_to_other_machine
from tests.support.sites import recovery
from tests.support.sites.recovery import CLOCK, KEYRING, RecordedProgress, read_file_log, snapshot, three_stores
from tests.support.waiting import until
from threefold.features.standby.patroni_replica import make_replica
from threefold.features.standby.standby_restore import CopyDeps
from threefold.health.requirements.queries import query_primary
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.parsing.json_records import from_json, to_json
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server, chown_tree
from threefold.protect.snapshot.server_configuration import record_server
from threefold.recover.eject.store_export import eject
from threefold.recover.plan.targets import Latest
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest, StartOptions
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.storage.vault.server_record import ServerRecord

pytestmark = pytest.mark.slow

# Each index whose name begins with "hides" depends on the order without a key of text.
KINDS_OF_INDEX = """
CREATE TYPE pair AS (a int, b text); CREATE TYPE span AS RANGE (subtype = text);
CREATE TABLE kinds AS SELECT login, row_number() OVER ()::int AS id, to_jsonb(login) AS doc, (1, login)::pair AS pair,
       span(login, login, '[]') AS span, ARRAY[login] AS list FROM users;
CREATE INDEX hides_jsonb ON kinds (doc); CREATE INDEX hides_pair ON kinds (pair);
CREATE INDEX hides_span ON kinds (span);
CREATE INDEX hides_list ON kinds (list); CREATE INDEX hides_predicate ON kinds (id) WHERE login > 'b';
CREATE INDEX "hides lower" ON kinds (lower(login));
CREATE TABLE raw AS SELECT to_json(login) AS doc FROM users; CREATE INDEX hides_cast ON raw ((doc::jsonb));
CREATE INDEX number ON kinds (id); CREATE INDEX some_numbers ON kinds (id) WHERE id > 5;
CREATE INDEX bytes ON kinds (login COLLATE "C"); CREATE INDEX pattern ON kinds (login text_pattern_ops);
CREATE INDEX hashed ON kinds USING hash (login); CREATE INDEX words ON kinds USING gin (doc)
"""
CONFLICTS = """
CREATE TABLE names (name text); INSERT INTO names VALUES ('Ida'), ('ida'), ('INA'), ('ina'), ('Eva');
CREATE UNIQUE INDEX once ON names (lower(name));
CREATE TABLE people (name text) PARTITION BY RANGE (name);
CREATE TABLE early PARTITION OF people FOR VALUES FROM (MINVALUE) TO ('m');
CREATE TABLE late PARTITION OF people FOR VALUES FROM ('m') TO (MAXVALUE);
INSERT INTO people VALUES ('anna'), ('Zoe'), ('zeno');
CREATE TABLE held (name text PRIMARY KEY);
CREATE ROLE app; ALTER TABLE names OWNER TO app; ALTER TABLE late OWNER TO app;
ALTER TABLE late ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE FUNCTION public.format(text, regclass) RETURNS text RETURN 'the recovery must not call this one'
"""


class Scene:
    """A primary on the other machine, and recoveries of it on this one."""

    def __init__(self, primary):
        self.primary, self.stores, self.notes = primary, three_stores(), RecordedProgress()
        self.into = primary.folder / "recovered"
        self.here = Cluster(Server(primary.server.binaries, self.into, free_port(), settings=QUICK), primary.folder)

    async def snapshot(self):
        await snapshot(self.primary, self.stores)

    async def recover(self, *, start=True, **more):
        options = StartOptions(find_binaries, self.here.server.port, settings={"fsync": "off"}) if start else None
        request = RecoveryRequest(Latest(), self.into, start=options, find_binaries=find_binaries, **more)
        log = (await read_file_log(self.primary)).opens()
        return await recover(
            request, stores=self.stores, keyring=KEYRING, clock=CLOCK, progress=self.notes, open_log=log
        )

    async def follow_readme_of_export(self):
        programs, to = self.primary.server.binaries.bin_dir, self.primary.folder / "export"
        export = partial(eject, keyring=KEYRING, clock=CLOCK, progress=self.notes, programs=lambda _: programs)
        await export(store=self.stores["S1"], to=to, open_log=(await read_file_log(self.primary)).opens())
        commands = (to / "README.md").read_text().partition("## Recover")[2].split("```")[1].rstrip()
        account, self.here.server.data_dir = self.primary.server.account, to / "recovered"
        if account.popen():
            chown_tree(to, account)
        script = f'{commands} -o "-p {self.here.server.port} -c listen_addresses=127.0.0.1"'
        return subprocess.run(["/bin/sh", "-c", script], capture_output=True, text=True, check=False, **account.popen())

    async def can_be_started(self):
        try:
            await self.here.server.start()
        except Unavailable:
            return False
        return True


@asynccontextmanager
async def scene(major=18, *, other_machine=True):
    settings = {"wal_keep_size": "1GB", "max_prepared_transactions": "2"}
    async with cluster(major, all_databases=True, settings=settings) as primary:
        if other_machine:
            await move_to_other_machine(primary)
        made = Scene(primary)
        try:
            yield made
        finally:
            made.here.server.kill()


@pytest.mark.parametrize("major", BOTH)
async def test_the_indexes_that_depend_on_another_order_are_rebuilt_before_the_server_opens(major):
    async with scene(major) as now:
        await create_desk(now.primary)
        await now.snapshot()
        await now.primary.sql(KINDS_OF_INDEX, dbname="desk")
        with pytest.raises(Refused, match=r"sorts text by C\.utf8 differently") as refusal:
            await now.recover(start=False)
        assert "--start" in refusal.value.hint
        assert not now.into.exists()

        done = await now.recover()
        check_invariant(await missed_logins(now.here) == 0, "an index of the recovered server misses rows")
        hidden = {f"public.hides_{each}" for each in ("jsonb", "pair", "span", "list", "predicate", "cast")}
        assert set(done.indexes.rebuilt["desk"]) == {"public.users_pkey", 'public."hides lower"', *hidden}
        assert "8 indexes of database desk rebuilt for this machine (REINDEX)" in done.notes
        await now.here.server.stop()
        assert await now.can_be_started()


async def test_without_the_rebuild_an_index_misses_rows():
    """It shows that the other tests can fail, and that --for-other-machine leaves the indexes as they are."""
    async with scene() as now:
        await create_desk(now.primary)
        await now.snapshot()
        done = await now.recover(start=False, for_other_machine=True)
        assert any("only where text sorts alike" in each for each in done.notes)
        assert await now.can_be_started()
        await until(now.here.server.in_production, "end of the replay")
        assert await missed_logins(now.here) > 100


async def test_duplicates_and_misplaced_rows_are_named_and_keep_the_server_closed():
    async with scene() as now:
        await create_desk(now.primary)
        await now.primary.sql(CONFLICTS, dbname="desk")
        await now.snapshot()
        await now.primary.sql("BEGIN; INSERT INTO held VALUES ('x'); PREPARE TRANSACTION 'open'", dbname="desk")
        with pytest.raises(Refused) as refusal:
            await now.recover()
        assert refusal.value.message.splitlines()[1:] == [
            "index public.once in database desk: it is unique, and 2 keys occur more than once: (ida), (ina)",
            "index public.held_pkey in database desk: a prepared transaction has locked its table: 'open'",
            "partition public.late in database desk: a row belongs to another partition: (Zoe)",
        ]
        elsewhere = now.primary.folder / "as-on-debian.conf"
        own = f"data_directory = '{now.into}'\nhba_file = '{now.into}/pg_hba.conf'\n"
        elsewhere.write_text(own + "max_prepared_transactions = 2\n")  # otherwise the start fails for that reason
        for settings in (QUICK | {"config_file": str(elsewhere)}, QUICK):
            now.here.server.settings = settings
            check_invariant(not await now.can_be_started(), "a server with wrong indexes can be started")

        done = await now.recover(open_anyway=True)
        assert len(done.indexes.faults) == 3
        invalid = "SELECT indexrelid::regclass::text FROM pg_index WHERE NOT indisvalid ORDER BY 1"
        assert await now.here.sql(invalid, dbname="desk") == [("held_pkey",), ("once",)]
        facts = await query_primary(now.here.dsn(), "slot")
        assert [each.invalid_indexes for each in facts.databases] == [("public.held_pkey", "public.once"), ()]
        assert await missed_logins(now.here) == 0


async def test_what_the_machine_lacks_is_named_with_its_command_before_anything_is_fetched(monkeypatch):
    async with scene() as now:
        await create_desk(now.primary, locale=MISSING)
        await now.snapshot()
        with pytest.raises(BadInput, match=rf"lacks the locale {MISSING} \(for database desk\)") as lack:
            await now.recover(open_anyway=True)
        assert "echo 'tr_TR.UTF-8 UTF-8' >> /etc/locale.gen && locale-gen" in lack.value.hint
        assert not now.into.exists()

        await now.primary.sql("DROP DATABASE desk")

        async def with_postgis(dsn):
            record, needed = await record_server(dsn), ("postgis",)
            databases = [replace(each, extensions=needed) for each in record.databases]
            return replace(record, databases=databases, installation=replace(record.installation, extensions=needed))

        monkeypatch.setattr(recovery, "record_server", with_postgis)
        await now.snapshot()
        with pytest.raises(BadInput, match="lacks the extension postgis") as lack:
            await now.recover()
        assert "--open-anyway" in lack.value.hint
        assert not now.into.exists()


async def test_a_database_that_is_newer_than_the_snapshot_is_checked_after_the_replay():
    async with scene() as now:
        await now.snapshot()
        await create_desk(now.primary, locale=MISSING)
        with pytest.raises(BadInput, match=f"lacks the locale {MISSING}"):
            await now.recover()
        assert not await now.can_be_started()
        await now.recover(open_anyway=True)
        assert await now.here.sql("SELECT datallowconn FROM pg_database WHERE datname = 'desk'") == [(False,)]


async def test_the_same_command_finishes_after_a_failure_that_follows_the_rebuild(monkeypatch):
    async with scene() as now:
        await create_desk(now.primary)
        await now.snapshot()
        with monkeypatch.context() as patch:
            patch.setattr(OutboundConnections, "separate", AsyncMock(side_effect=Unavailable("the port is taken")))
            with pytest.raises(Unavailable, match="the port is taken"):
                await now.recover(isolated=True)
        server = now.here.server
        single = [server.binaries.program("postgres"), "--single", "-D", now.into, "desk"]
        with subprocess.Popen(single, stdin=subprocess.PIPE, cwd="/", **server.account.popen()):
            await until(lambda: server.pid, "the single-user server of a killed recovery")
            with pytest.raises(Refused, match="PostgreSQL is running"):
                await now.recover()
        await now.recover()
        assert await missed_logins(now.here) == 0


async def test_a_record_of_an_earlier_release_is_judged_by_versions(monkeypatch):
    """Alpine's catalog has no version where this machine has one."""

    async def as_released(dsn):
        stored = to_json(await record_server(dsn))
        databases = [{"name": each["name"], "extensions": each["extensions"]} for each in stored["databases"]]
        return from_json(ServerRecord, json.loads(json.dumps({**stored, "installation": None, "databases": databases})))

    monkeypatch.setattr(recovery, "record_server", as_released)
    async with scene() as now:
        await create_desk(now.primary)
        await now.primary.sql("UPDATE pg_database SET datcollversion = '2.17' WHERE datname = 'desk'")
        await now.snapshot()
        assert (await now.recover()).indexes.rebuilt == {"desk": ["public.users_pkey"]}
        assert await missed_logins(now.here) == 0
        assert await now.here.sql("SELECT datcollversion FROM pg_database WHERE datname = 'desk'") == [(None,)]


@pytest.mark.postgres15
async def test_the_same_order_needs_no_rebuild_whatever_the_provider_and_the_encoding():
    """A difference between the primary's measurement and the probe's would rebuild indexes in every recovery."""
    async with scene(15, other_machine=False) as now:
        for name, options in {
            "icu": "LOCALE_PROVIDER icu ICU_LOCALE 'sv'",
            "western": "ENCODING 'LATIN1' LOCALE_PROVIDER icu ICU_LOCALE 'de' LOCALE 'C'",
            "raw": "ENCODING 'SQL_ASCII' LOCALE 'C.utf8'",
        }.items():
            await now.primary.sql(f"CREATE DATABASE {name} TEMPLATE template0 {options}")
        await now.primary.sql(
            """CREATE COLLATION "any case" (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
               CREATE TABLE mail (address text COLLATE "any case" UNIQUE)"""
        )
        record = await record_server(now.primary.dsn())
        assert len({each.sorting for each in record.collations if each.sorting}) == len(record.collations) == 5
        assert from_json(ServerRecord, json.loads(json.dumps(to_json(record)))).databases == record.databases
        await now.snapshot()
        assert (await now.recover()).indexes is None


async def test_a_replica_for_patroni_is_refused_and_an_export_rebuilds_with_stock_tools():
    async with scene() as now:
        await create_desk(now.primary)
        await now.snapshot()
        await create_desk(now.primary, '"later\\ one"')
        log = (await read_file_log(now.primary)).opens()
        deps = CopyDeps(now.stores, KEYRING, CLOCK, now.notes, find_binaries, log)
        with pytest.raises(Refused, match="a replica here would miss rows"):
            await make_replica(deps, now.into, source=now.primary.dsn())
        assert not now.into.exists()

        ran = await now.follow_readme_of_export()
        assert "indexes of database desk rebuilt for this machine (REINDEX): 1" in ran.stdout, ran.stderr
        assert await missed_logins(now.here) == 0
        assert await missed_logins(now.here, "later\\ one") == 0


async def test_an_export_checks_every_database_also_after_a_fault():
    async with scene() as now:
        for name in ("first", "desk", "last"):
            await create_desk(now.primary, name)
        for name in ("first", "last"):
            await now.primary.sql("CREATE UNIQUE INDEX once ON users (lower(login))", dbname=name)
            await now.primary.sql("INSERT INTO users VALUES ('Ida'), ('ida')", dbname=name)
        await now.snapshot()
        ran = await now.follow_readme_of_export()
        assert ran.stderr.count("a key occurs more than once: (ida)") == 2, ran.stderr
        assert ran.stderr.endswith("are not right here: first last\n")
        assert not await now.can_be_started()

        conf = now.here.server.data_dir / "postgresql.conf"
        conf.write_text(conf.read_text().rpartition("data_directory")[0])  # as the README says
        assert await now.can_be_started()
        assert await missed_logins(now.here) == 0
