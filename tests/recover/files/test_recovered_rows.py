"""`recover` compares the rows with the files, and later checks know an upload that never returned."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.postgres.cluster import PASSWORD, cluster
from tests.support.sites.attachments import SETTINGS, WAITS, attach, protect_files
from tests.support.sites.drill_site import configure, drill
from tests.support.sites.protect_process import Process, Site, site, until
from threefold.cli.recover.final_report import without_markup
from threefold.cli.recover.recovered_files import files_lines
from threefold.host.recovering.files_step import FilesOutcome
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.protect.files.rows.lacking_files import LackCause, lacking_file
from threefold.protect.files.rows.references import ReferencedFolder, ReferenceFault
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.files.last_saves import LastSaves
from threefold.recover.files.recovered_rows import CheckedRows, LackEvidence, RowComparison, Suspect
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.unsaved_uploads import excuses, unsaved_notice
from threefold.storage.quorum.period_keys import PERIODS

POSITION = "SELECT (pg_current_wal_lsn() - '0/0')::int8"
CONFIRMING = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn IS NOT NULL"
OLD = Version(b"a", data=b"old", kind=Kind.FILE, line=1)
PROVED = LackEvidence(LastSaves((7,), awaited=True), lambda _: False, (), (), (), 0, follows_row=False)


@pytest.mark.parametrize(
    ("is_late", "differences", "cause"),
    [
        (True, {}, "never-returned"),
        (False, {}, "missing-before"),
        (None, {}, "unknown"),
        (True, {"saves": None}, "unknown"),
        (True, {"saves": LastSaves((7,))}, "unknown"),
        (True, {"saves": LastSaves((7,), unprotected=True)}, "unprotected"),
        (False, {"saves": LastSaves((7,), unprotected=True)}, "missing-before"),
        (False, {"unstored": ["a/b"]}, "unprotected"),
        (True, {"gaps": [""]}, "unknown"),
        (False, {"gaps": ["a"]}, "unknown"),
        (True, {"gaps": ["a/bc"]}, "never-returned"),
        (True, {"follows_row": True}, "unknown"),
        (True, {"missing_before": 1}, "unknown"),
        (True, {"missing_before": None}, "unknown"),
        (True, {"is_excluded": bool}, "not-in-set"),
        (False, {"known": {"a/b"}}, "never-returned"),
        (False, {"known": {"a/b"}, "unstored": ["a/b"]}, "unprotected"),
    ],
)
def test_no_loss_is_claimed_without_proof(is_late: bool | None, differences: dict[str, Any], cause: str) -> None:
    suspect = Suspect(b"a/b", ReferenceFault.MISSING, is_late)
    assert replace(PROVED, **differences).causes([suspect]) == {"a/b": cause}


def test_the_text_names_the_files_and_the_condition_of_max_wait() -> None:
    rows = CheckedRows(9, lacking={"new.pdf": LackCause.NEVER_RETURNED, "old.pdf": LackCause.UNKNOWN}, has_limit=True)
    _, unsaved, unknown = without_markup(files_lines(FilesOutcome([RecoveredSet("docs", into=Path("/d"), rows=rows)])))
    assert "(new.pdf): the upload had never returned or wrote no file here, so this is no loss, unless" in unsaved
    assert "(old.pdf): the stores do not show why" in unknown


@pytest.mark.parametrize("as_role", ["", "pg_monitor"])
async def test_the_last_rows_are_checked_although_the_time_does_not_suffice_for_all(
    tmp_path: Path, as_role: str
) -> None:
    (tmp_path / "here").touch()
    query = 'SELECT name AS path, length(pg_sleep(0.001)::text) AS size FROM "Shop" . Uploads'  # 100 s for all rows
    schema = """CREATE SCHEMA "Shop"; CREATE TABLE "Shop".uploads AS SELECT 'shared' AS name
        UNION ALL SELECT 'here' FROM generate_series(1, 100000)"""
    async with cluster(18) as server:
        await server.sql(schema)
        insert = """INSERT INTO "Shop".uploads VALUES ('new'), ('shared') RETURNING xmin::text::int"""
        ((xid,), _) = await server.sql(insert)
        saves = LastSaves((xid,), awaited=True)
        comparison = RowComparison("docs", query, ReferencedFolder(tmp_path), saves, SystemClock())
        async with await psycopg.AsyncConnection.connect(server.dsn(), autocommit=True) as connection:
            await comparison.compare(connection, b"", 6.0, as_role)
    assert not comparison.result.is_complete
    assert {each.path for each in comparison.suspects} == {b"new", b"shared"}


@pytest.mark.parametrize("resets", [False, True])
async def test_the_applications_code_gets_no_rights_of_the_superuser(tmp_path: Path, resets: bool) -> None:
    schema = f"""CREATE ROLE reader;
        CREATE FUNCTION who() RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
            IF {resets} THEN PERFORM set_config('role', 'none', true); END IF; RETURN current_user; END $$;
        CREATE VIEW uploads AS SELECT who() AS name;
        CREATE FUNCTION wrong(oid, oid) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RAISE 'was called'; END $$;
        CREATE OPERATOR = (FUNCTION = wrong, LEFTARG = oid, RIGHTARG = oid)"""
    traces = "SELECT relacl, (SELECT count(*) FROM pg_proc) FROM pg_class WHERE relname = 'uploads'"
    async with cluster(18) as server:
        await server.sql(schema)
        before = await server.sql(traces)
        comparison = RowComparison(
            "docs", "SELECT name AS path FROM uploads", ReferencedFolder(tmp_path), None, SystemClock()
        )
        async with await psycopg.AsyncConnection.connect(server.dsn(), autocommit=True) as connection:
            await connection.execute("SET search_path = public, pg_catalog")
            with pytest.raises(BadInput, match="security-definer") if resets else nullcontext():
                await comparison.compare(connection, b"", 60.0, "reader")
        assert [each.path for each in comparison.suspects] == ([] if resets else [b"reader"])
        assert await server.sql(traces) == before


@pytest.mark.parametrize(
    ("later", "at_us", "is_excused"),
    [
        ([], 9, True),
        ([OLD._replace(line=2, changed_us=5)], 9, True),  # as the recovery has restored it
        ([OLD._replace(line=2, changed_us=5, mtime_ns=5), Version(b"a", line=2, changed_us=6)], 9, False),
        ([OLD._replace(line=2, changed_us=5, mtime_ns=5)], 4, True),
    ],
)
def test_a_path_is_excused_until_a_file_is_stored_there(later: list[Version], at_us: int, is_excused: bool) -> None:
    assert excuses(unsaved_notice("a", run=2, line=2), lambda _: [OLD, *later], at_us) is is_excused


async def _until_reported(here: Site) -> None:
    """Waits until the leader's beacon says that the agent has confirmed all commits."""
    ((position,),) = await here.primary.sql(POSITION)

    async def is_reported() -> bool:
        leader = await here.leader()
        return bool(leader and leader.commits and leader.commits.files_confirmed.get("threefold_files", 0) >= position)

    await until(is_reported, "the agent's position in the beacon")


@asynccontextmanager
async def _protected(system: str = "") -> AsyncIterator[tuple[Site, Process]]:
    """Yields a site with one attachment, and its files agent."""
    async with site(18, settings=WAITS) as here:
        configure(here, more=SETTINGS, system=system)
        await here.protect()
        await protect_files(here)
        agent = here.processes[-1]
        await here.done("snapshot")
        await attach(here, 1, "saved.pdf", b"saved")
        yield here, agent


async def _disaster(here: Site) -> dict[str, Any]:
    """Destroys the site, and recovers it. Returns what the recovery says about the rows."""
    await here.caught_up()
    for each in here.processes:
        each.kill()
    here.destroy_primary()
    shutil.rmtree(here.home / "uploads")
    lacking_file(here.home, "crm", "attachments").unlink(missing_ok=True)
    (files,) = (await here.recover())["files"]
    assert (files["rows"]["complete"], files["rows"]["error"]) == (True, None)
    return {each["path"]: each["cause"] for each in files["rows"]["without_file"]}


@pytest.mark.slow
async def test_an_upload_that_never_returned_is_no_loss_also_after_a_second_recovery(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with _protected() as (here, agent):
        await here.primary.sql(f"CREATE ROLE postgres SUPERUSER LOGIN PASSWORD '{PASSWORD}'")
        await here.primary.sql("INSERT INTO attachments (path) VALUES ('old.pdf')")
        await attach(here, 2, "erased.jpg", b"passport")
        await here.primary.sql("DELETE FROM attachments WHERE path = 'erased.jpg'")
        for name in ("erased.jpg", "saved.pdf"):  # the row of the second one stays
            (here.home / "uploads" / name).unlink()
        await here.primary.sql("INSERT INTO customers VALUES (3)")
        await _until_reported(here)
        agent.signal(signal.SIGSTOP)
        (here.home / "uploads/last.pdf").write_text("offer")
        in_savepoint = "BEGIN; SAVEPOINT s; INSERT INTO attachments (path) VALUES ('last.pdf'); COMMIT"
        waiting = await here.primary.begin_unconfirmed(in_savepoint)
        with monkeypatch.context() as patched:
            patched.setenv("PGPASSWORD", PASSWORD)  # this recovery logs in as the superuser, and the second one cannot
            assert await _disaster(here) == {"old.pdf": "missing-before", "last.pdf": "never-returned"}
        await asyncio.gather(waiting, return_exceptions=True)
        assert [path.name for path in (here.home / "uploads").iterdir()] == ["saved.pdf"]

        await here.primary.sql("SET synchronous_commit = local; DELETE FROM attachments WHERE path = 'old.pdf'")
        await here.protect()
        here.run("files", "run", log="files")
        await until(lambda: here.primary.sql(CONFIRMING), "a confirming agent")

        async def is_in_journal() -> bool:
            async with here.parts() as parts, open_catalogue(set_stores(parts, "attachments")) as catalogue:
                return bool(catalogue.unsaved(catalogue.moment_at(None)))

        await until(is_in_journal, "the upload in the journal")
        check = here.run("check", "--json")
        await check.ended()
        assert "1 upload had never returned" in check.output

        lacking_file(here.home, "crm", "attachments").unlink()  # as on another machine
        assert (await drill(here))["files"]["sets"][0]["faults"] == {}
        assert await _disaster(here) == {"last.pdf": "never-returned"}


@pytest.mark.slow
async def test_a_file_that_was_saved_while_the_guard_stood_in_is_a_loss() -> None:
    async with _protected('max_wait = "5s"') as (here, agent):
        here.run("guard", log="guard")
        await _until_reported(here)
        await here.status_when(lambda status: status["state"] == "protected")
        agent.kill()
        await attach(here, 1, "lost.pdf", b"returned after max_wait")

        async def is_declared() -> bool:
            async with here.parts() as parts:
                return all([PERIODS in str(await each.list("degraded")) for each in parts.stores.values()])

        await until(is_declared, "the period in the stores", within=60)
        assert await _disaster(here) == {"lost.pdf": "unprotected"}
