"""The checks of a drill's copy: foreign keys, checksums, damaged pages, and the proof of the isolation."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
import pytest_asyncio

from tests.support.postgres.cluster import QUICK, binaries, folder
from threefold.features.drill.application import ApplicationCheck, FileAccess, check_command, check_owner
from threefold.features.drill.copy_integrity import check_integrity
from threefold.features.drill.copy_isolation import described, disable_connections, prove
from threefold.features.drill.drill_copy import PORT, DrillCopy
from threefold.features.drill.drill_result import TableResult
from threefold.features.drill.new_machine import AccessRules, inspect_needs
from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.workspace import Workspace
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.server.process import Server
from threefold.storage.vault.server_record import ServerRecord, Setting

pytestmark = pytest.mark.asyncio(loop_scope="module")
# The drill's session runs no triggers, so it can insert rows without a parent.
KEYS = (
    """
SET search_path = public; CREATE SCHEMA "Odd %s {0}";
CREATE TABLE "Odd %s {0}"."p'"""
    '''""" ("a b" char(3) COLLATE "C", t int, PRIMARY KEY (t, "a b"));
INSERT INTO "Odd %s {0}"."p'""" VALUES ('x', 1), ('y', 2);
CREATE TABLE simple (c text COLLATE "POSIX", p bigint,
    CONSTRAINT simple FOREIGN KEY (c, p) REFERENCES "Odd %s {0}"."p'""" ("a b", t));
CREATE TABLE whole (c text, p int, CONSTRAINT whole FOREIGN KEY (p, c) REFERENCES "Odd %s {0}"."p'""" MATCH FULL);
INSERT INTO simple VALUES ('x ', 1), ('x', 2), ('z', NULL), (NULL, NULL); INSERT INTO whole TABLE simple;
CREATE TABLE heir () INHERITS (simple); INSERT INTO heir VALUES ('z', 9);
CREATE TABLE parent (id int PRIMARY KEY) PARTITION BY HASH (id);
CREATE TABLE child (id int CONSTRAINT partitioned REFERENCES parent) PARTITION BY RANGE (id);
CREATE TABLE parent_0 PARTITION OF parent FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE parent_1 PARTITION OF parent FOR VALUES WITH (MODULUS 2, REMAINDER 1);
CREATE TABLE child_low PARTITION OF child FOR VALUES FROM (0) TO (5);
CREATE TABLE child_rest PARTITION OF child DEFAULT;
INSERT INTO parent SELECT generate_series(1, 10); INSERT INTO child SELECT generate_series(0, 12);
CREATE TABLE old AS SELECT 99 AS id;
ALTER TABLE old ADD CONSTRAINT not_valid FOREIGN KEY (id) REFERENCES parent NOT VALID;
CREATE TABLE no_columns (); CREATE MATERIALIZED VIEW unfilled AS SELECT 1 WITH NO DATA;
CREATE TABLE up AS SELECT generate_series(1, 9) t, '{}'::json j;
CREATE TABLE down AS SELECT generate_series(9, 1, -1) t, '{}'::json j;
CREATE TABLE other AS SELECT generate_series(2, 10) t, '{}'::json j'''
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def copy():
    """A copy that the operating system does not restrict."""
    home = folder("tf-drill-")
    workspace = Workspace(home, "test")
    workspace.claim()
    settings = QUICK | {"autovacuum": "off"}  # as in a drill
    server = Server(binaries(18), workspace.data, PORT, "", socket_dir=workspace.sockets, settings=settings)
    try:
        await server.initdb(sync=False)
        await server.start()
        yield await DrillCopy.take_over(server, workspace)
    finally:
        workspace.clean()
        shutil.rmtree(home)


async def test_orphans_are_found_behind_every_kind_of_foreign_key(copy):
    await copy.rows(KEYS, database="template1")
    found = await check_integrity(copy, NoProgress())
    assert {key.name: (key.orphans, key.validated) for key in found.foreign_keys} == {
        "simple": (1, True),
        "whole": (2, True),
        "partitioned": (3, True),
        "not_valid": (1, False),
    }
    assert {check.name: check.passed for check in found.checks} == {
        "Row counts": True,
        "Table checksums": True,
        "Page checksums": True,
        "amcheck": True,
        "Foreign keys": False,
        "Foreign keys that are NOT VALID": None,
    }
    tables = {each.table: each for each in found.tables}
    assert tables["public.simple"].rows == 4
    assert tables["public.up"].checksum == tables["public.down"].checksum != tables["public.other"].checksum


async def test_only_a_committed_write_counts_for_the_command(copy):
    psql = copy.server.binaries.program("psql")
    for end, passed in (("ROLLBACK", None), ("COMMIT", True)):
        wanted = ApplicationCheck("postgres", command=f"{psql} -Xc 'BEGIN; CREATE TABLE written (); {end}'")
        check = await check_command(copy, wanted, Sandbox.of_this_machine(), FileAccess(), SystemClock(), print)
        assert check.passed is passed, check.detail


async def test_a_database_that_the_plan_names_has_to_exist(copy):
    assert (await check_owner(copy, ApplicationCheck("shop"), SystemClock())).passed
    with pytest.raises(NotFound, match="no database shop"):
        await check_owner(copy, ApplicationCheck("shop", database_is_set=True), SystemClock())


async def test_without_a_plan_the_owner_uses_the_database_that_has_the_tables(copy):
    await copy.rows("CREATE DATABASE archive OWNER postgres TEMPLATE template0")
    await copy.rows("ALTER DATABASE archive SET default_transaction_read_only = on")
    both, tables = replace(copy, databases=("archive", "postgres")), [TableResult("archive", "orders", 1, "")]
    chosen, named = [
        await check_owner(both, ApplicationCheck(name), SystemClock(), tables) for name in ("postgres", "archive")
    ]
    assert (chosen.passed, named.passed) == (None, False)
    assert "in archive: transactions are read-only" in chosen.detail


async def test_files_and_extensions_that_no_store_has_are_found(copy, tmp_path):
    await copy.rows(
        """CREATE FUNCTION public.price() RETURNS int RETURN 1;
        UPDATE pg_proc SET probin = '/opt/shop/prices' WHERE proname = 'price';
        UPDATE pg_extension SET extname = 'absent' WHERE extname = 'plpgsql'""",
        database="template1",
    )
    (copy.server.data_dir / "link").symlink_to(tmp_path)
    record = ServerRecord(str(tmp_path), settings=[Setting("shared_preload_libraries", "pg_cron, pgaudit")])
    try:
        needs = await inspect_needs(copy, AccessRules(), record, ["pg_cron"])
    finally:
        (copy.server.data_dir / "link").unlink()
        await copy.rows("UPDATE pg_extension SET extname = 'plpgsql' WHERE extname = 'absent'", database="template1")
    assert (needs.configuration_outside, needs.elsewhere) == ([str(tmp_path)], False)
    assert (needs.libraries_outside, needs.libraries_not_loaded) == (["/opt/shop/prices"], ["pgaudit"])
    assert needs.extensions_missing == ["absent"]


async def test_other_encodings_and_odd_names_are_checked_and_a_closed_database_is_named(copy):
    for name, encoding in (("a=b 'ö\\", "LATIN1"), ("bytes", "SQL_ASCII"), ("closed", "UTF8")):
        await copy.rows(
            f"""CREATE DATABASE "{name}" OWNER postgres TEMPLATE template0 ENCODING {encoding} LOCALE 'C'
                LOCALE_PROVIDER libc ALLOW_CONNECTIONS {name != "closed"}"""
        )
    odd = replace(copy, databases=("a=b 'ö\\", "bytes"))
    for name in odd.databases:
        await copy.rows(
            """CREATE TABLE public."Größe" AS SELECT E'\\xe4' AS t"""
            if name == "bytes"
            else """CREATE TABLE public."Größe" AS SELECT 'ä' AS t""",
            database=name,
        )
    found = await check_integrity(odd, NoProgress())
    assert [(each.table, each.rows) for each in found.tables] == [('public."Größe"', 1)] * 2
    assert [(each.passed, each.detail) for each in found.checks if not each.passed] == [(None, "not checked: closed")]
    assert (await check_owner(odd, ApplicationCheck(odd.databases[0]), SystemClock())).passed


async def test_the_proof_fails_for_a_copy_that_can_connect(copy):
    assert [each.passed for each in await prove(copy, Sandbox(seccomp=True))] == [False] * 3


async def test_without_seccomp_the_database_refuses_and_the_report_names_the_gap(copy):
    await copy.rows("CREATE EXTENSION dblink SCHEMA public")
    await disable_connections(copy, Sandbox())
    with pytest.raises(Exception, match="disabled in a drill"):
        await copy.rows("SELECT * FROM public.dblink('host=/nonexistent', 'SELECT 1') AS t (n int)")
    assert [each.passed for each in await prove(copy, Sandbox())] == [None]
    assert "COPY PROGRAM" in described(Sandbox()).not_covered[0]


async def test_a_damaged_page_of_a_long_value_fails_the_checks(copy):
    await copy.rows("CREATE TABLE public.files AS SELECT string_agg(md5(n::text), '') FROM generate_series(1, 9999) n")
    ((path,),) = await copy.rows("SELECT pg_relation_filepath(reltoastrelid) FROM pg_class WHERE relname = 'files'")
    await copy.server.stop()
    with (copy.server.data_dir / path).open("r+b") as file:
        file.seek(5000)
        file.write(b"damage")
    await copy.server.start()
    checks = {check.name: check for check in (await check_integrity(copy, NoProgress())).checks}
    assert "cannot read public.files in postgres: invalid page" in checks["Row counts"].detail
    assert [checks[name].passed for name in ("Row counts", "Page checksums", "amcheck")] == [False, None, False]
