"""`recover` compares the rows with the files, and later checks know an upload that never returned."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.postgres.cluster import cluster
from tests.support.sites.attachments import SETTINGS, WAITS, attach, protect_files
from tests.support.sites.drill_site import configure, drill
from tests.support.sites.protect_process import Process, Site, site, until
from threefold.cli.recover.final_report import without_markup
from threefold.cli.recover.recovered_files import files_lines
from threefold.host.recovering.files_step import FilesOutcome
from threefold.kernel.clock import SystemClock
from threefold.protect.files.rows.lacking_files import LackCause, lacking_file, lacking_in
from threefold.protect.files.rows.references import ReferencedFolder, ReferenceFault
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.files.last_saves import LastSaves
from threefold.recover.files.recovered_rows import CheckedRows, LackEvidence, RowComparison, Suspect
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.quorum.period_keys import PERIODS

POSITION = "SELECT (pg_current_wal_lsn() - '0/0')::int8"
CONFIRMING = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn IS NOT NULL"
PROVED = LackEvidence(LastSaves((7,), awaited=True), lambda _: False, {}, (), (), 0, follows_row=False)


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
        (False, {"known": {"a/b": "never-returned"}}, "never-returned"),
        (False, {"known": {"a/b": "unprotected"}}, "missing-before"),
    ],
)
def test_no_loss_is_claimed_without_proof(is_late: bool | None, differences: dict[str, Any], cause: str) -> None:
    suspect = Suspect(b"a/b", ReferenceFault.MISSING, is_late)
    assert replace(PROVED, **differences).causes([suspect]) == {"a/b": cause}


def test_the_text_names_the_files_and_the_condition_of_max_wait() -> None:
    rows = CheckedRows(9, lacking={"new.pdf": LackCause.NEVER_RETURNED, "old.pdf": LackCause.UNKNOWN}, has_limit=True)
    _, unsaved, unknown = without_markup(files_lines(FilesOutcome([RecoveredSet("docs", into=Path("/d"), rows=rows)])))
    assert "(new.pdf): the upload had never returned, so this is no loss, unless" in unsaved
    assert "(old.pdf): the stores do not show why" in unknown


async def test_the_last_rows_are_checked_although_the_time_does_not_suffice_for_all(tmp_path: Path) -> None:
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
            await comparison.compare(connection, b"", 6.0)
    assert not comparison.result.is_complete
    assert {each.path for each in comparison.suspects} == {b"new", b"shared"}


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
async def test_an_upload_that_never_returned_is_no_loss_also_after_a_second_recovery() -> None:
    async with _protected() as (here, agent):
        await here.primary.sql("INSERT INTO attachments (path) VALUES ('old.pdf')")
        await _until_reported(here)
        agent.signal(signal.SIGSTOP)
        (here.home / "uploads/last.pdf").write_text("offer")
        in_savepoint = "BEGIN; SAVEPOINT s; INSERT INTO attachments (path) VALUES ('last.pdf'); COMMIT"
        waiting = await here.primary.begin_unconfirmed(in_savepoint)
        assert await _disaster(here) == {"old.pdf": "missing-before", "last.pdf": "never-returned"}
        await asyncio.gather(waiting, return_exceptions=True)

        await here.primary.sql("SET synchronous_commit = local; DELETE FROM attachments WHERE path = 'old.pdf'")
        await here.protect()
        here.run("files", "run", log="files")
        await until(lambda: here.primary.sql(CONFIRMING), "a confirming agent")

        async def is_in_journal() -> bool:
            async with here.parts() as parts, open_catalogue(set_stores(parts, "attachments")) as catalogue:
                return bool(lacking_in(catalogue.summary.notices.values()))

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
