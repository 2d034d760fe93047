"""Who may use the console, and what becomes of a job when it is cancelled or the console is killed."""

from __future__ import annotations

import json
import signal
from collections.abc import AsyncIterator

import psutil
import pytest
import pytest_asyncio

from tests.support.console import RunningConsole, console, request
from tests.support.processes import has_ended
from tests.support.sites.protect_process import Site, site
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here() -> AsyncIterator[Site]:
    async with site() as started:
        started.configure()
        await started.protect()
        yield started


async def _frozen_job(here: Site, running: RunningConsole) -> tuple[str, psutil.Process]:
    """A scrub whose command cannot end by itself."""
    job = await running.start("scrub")
    pid_file = here.home / "console/jobs/crm" / job.rpartition("/")[2] / "pid"
    await until(lambda: pid_file.exists() and pid_file.read_text(), "the start of the command")
    command = psutil.Process(int(pid_file.read_text()))
    command.send_signal(signal.SIGSTOP)
    return job, command


async def test_only_the_operator_on_the_console_s_own_pages_starts_a_job(here: Site) -> None:
    async with console(here) as running:
        url, form = running.url("/actions/scrub"), (await running.get("/actions/scrub")).hidden_fields
        wrong = url.replace(running.link[-32:], "0" * 32)
        answers = [
            await request(running.url("/actions/scrub", viewer=True), form),
            await request(wrong, form),
            await request(url, form, Origin="http://localhost:1"),
            await request(url, form, Host="other.example"),
            await request(url, form | {"shown": "another preview"}),
        ]
        assert [each.status for each in answers] == [403, 403, 403, 421, 422]
        assert "No job yet" in (await running.get("/jobs")).text
        assert running.link[-32:] not in (await running.get("/jobs", viewer=True)).html

        assert [(await request(url, form)).status for _ in range(2)] == [303, 303]
        await running.ended(f"/jobs/{form['job']}")
        assert (await running.get("/jobs")).text.count("Done") == 1

        links = await here.done("console", "--replace-link", "operator")
        assert (await running.get("/jobs")).status == 403
        assert (await request(f"{links['operator_link']}/s/crm/jobs")).status == 200
        assert links["viewer_link"] == running.viewer_link


async def test_a_job_can_be_cancelled(here: Site) -> None:
    async with console(here) as running:
        job, command = await _frozen_job(here, running)
        assert "Another job is running" in (await running.get("/actions/scrub")).text
        assert (await request(running.url(f"{job}/cancel"), {})).status == 303
        await running.ended(job, "cancelled")
        assert not command.is_running()


@pytest.mark.parametrize("with_runner", [False, True])
async def test_the_job_of_a_killed_console_is_interrupted(here: Site, with_runner: bool) -> None:
    async with console(here) as running:
        job, command = await _frozen_job(here, running)
        if with_runner:
            command.parent().kill()
        running.process.kill()
    await here.primary.sql("CREATE TEMPORARY TABLE commits_continue (); SELECT pg_logical_emit_message(true, 'a', 'b')")
    end = here.home / "console/jobs/crm" / job.rpartition("/")[2] / "end.json"
    if not with_runner:
        await until(end.exists, "the clean-up without a console")
    async with console(here) as running:
        await until(end.exists, "the clean-up")
        assert json.loads(end.read_text())["state"] == "interrupted"
        assert "The job was interrupted" in (await running.get(job)).text
    assert has_ended(command)
