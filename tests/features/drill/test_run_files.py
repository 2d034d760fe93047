"""`threefold drill run` recovers the files, and compares them with the rows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import pytest_asyncio

from tests.support.sites.attachments import SETTINGS, WAITS, attach, protect_files
from tests.support.sites.drill_site import begin, command, configure, drill, finished, lines, psql, start
from tests.support.sites.protect_process import site

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
SETS = f'{SETTINGS}[[files]]\nname = "key"\npath = "secret.key"\n[[files]]\nname = "themes"\npath = "themes"\n'
SETS += '[[files]]\nname = "etc-crm"\npath = "crm"\n'  # a folder of settings


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here():
    async with site(18, settings=WAITS) as running:
        (running.home / "secret.key").write_text("the key")
        (running.home / "themes").mkdir()
        (running.home / "crm").mkdir()
        (running.home / "crm/crm.conf").touch()
        configure(running, more=SETS)
        await running.protect()
        await protect_files(running)
        await attach(running, 1, "2026/Ada.pdf", b"before the snapshot")
        await running.done("snapshot")
        await attach(running, 2, "2026/Grace.pdf", b"x" * 3 * 2**20)
        yield running


def report_of(result) -> dict[str, str]:
    return {path.suffix: path.read_text("latin-1") for path in Path(result["report"]["folder"]).glob("report.*")}


async def test_the_command_gets_the_recovered_files_and_leaves_productions_alone(here):
    script = f"""set -e; grep -q before $THREEFOLD_DRILL_FILES_ATTACHMENTS/2026/Ada.pdf
        grep -q key $THREEFOLD_DRILL_FILES_KEY; rm -r uploads/2026 || true
        {psql(here, "INSERT INTO customers VALUES (9)")}"""
    configure(here, command(script), more=SETS)
    result = await drill(here)

    checked, key, *_ = result["files"]["sets"]
    assert [checked[name] for name in ("files", "references", "sizes", "checksums", "faults")] == [2, 2, 2, 2, {}]
    assert (key["files"], key["references"]) == (1, None)
    assert [each["text"] for each in result["deviations"]] == [
        "References of the set themes: the set has no `references` in [[files]]"
    ]
    assert "files" in [phase["name"] for phase in result["phases"]]
    assert result["cost"]["disk_bytes"] < result["estimate"]["disk_bytes"]
    for sizes in (result["timing"]["sizes"], result["timing"]["measured_sizes"]):
        assert (sizes["files"], sizes["file_bytes"]) == (4, checked["size_bytes"] + key["size_bytes"])
    status = await here.status_when(lambda found: (found["recovery_estimate"] or {}).get("sizes", {}).get("files") == 4)
    assert status["recovery_estimate"]["sizes"]["file_bytes"] == sizes["file_bytes"]
    assert "The files have 3." in result["estimate"]["basis"][-1]
    report = report_of(result)
    assert "2 references checked, none failed" in report[".html"]
    assert "not checked against rows" in report[".html"]
    assert (here.home / "uploads/2026/Ada.pdf").exists() != ("could read and write production" in report[".json"])
    await here.done("drill", "verify")


async def test_a_missing_or_different_file_fails_the_drill_and_only_the_operator_sees_its_name(here):
    configure(here, more=SETS)
    (here.home / "uploads/2026/Ada.pdf").write_bytes(b"BEFORE THE SNAPSHOT")
    (here.home / "unprotected.pdf").touch()
    (here.home / "uploads/Edsger.pdf").symlink_to(here.home / "unprotected.pdf")
    await here.primary.sql("INSERT INTO attachments (path) VALUES ('Alan.pdf'), ('Edsger.pdf')")
    process = begin(here)
    result = await finished(process, 1)

    assert result["failure"]["step"] == "files"
    assert result["files"]["sets"][0]["faults"] == {"checksum": 1, "missing": 1, "outside": 1}
    assert "attachments/Alan.pdf (missing)" in result["unmatched_files"]
    assert "attachments/2026/Ada.pdf (with another checksum)" in lines(process, "error")[0]["error"]
    report = report_of(result)
    assert json.loads(report[".json"])["drill"]["files"] == result["files"]
    assert not [name for name in ("Ada.", "Alan.", "Edsger.") if name in report[".json"] + report[".html"]]


@pytest.mark.parametrize(("sets", "code"), [(SETS.replace("references =", "# references ="), 0), (SETS, 1)])
async def test_a_person_reads_at_most_20_lines(here, sets, code):
    await here.primary.sql("INSERT INTO attachments (path) VALUES ('Alan.pdf') ON CONFLICT DO NOTHING")
    configure(here, more=sets)
    process = start(here, "drill", "run", COLUMNS="80")
    assert await process.ended() == code, process.output
    print(process.output)
    assert sum(-(-len(line) // 80) for line in process.output.splitlines()) <= 20
    assert all(each in process.output for each in ("It took ", "report.html", "hint: " if code else "To do by "))
    assert ("Alan.pdf" in process.output) == bool(code)
    assert "set etc-crm" not in process.output


async def test_a_set_that_no_agent_has_stored_fails_the_drill(here):
    configure(here, more='[[files]]\nname = "unstored"\npath = "themes"\nstandby = "threefold_files_absent"\n')
    result = await drill(here, 1)
    assert result["failure"]["reason"] == "Recovery of the set unstored: the stores have none of its files"
