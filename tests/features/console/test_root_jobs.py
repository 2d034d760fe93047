"""The service for root's jobs runs the console's own commands, and nothing else."""

from __future__ import annotations

import getpass
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.waiting import until
from threefold.features.console.jobs import root_jobs
from threefold.features.console.jobs.job_record import ConsoleJob
from threefold.features.console.jobs.launcher import Jobs
from threefold.kernel.installation import ROOT_JOBS
from threefold.kernel.process.child_process import python_command

CONFIG = "/missing/threefold.toml"


@pytest.fixture
async def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Jobs]:
    command = python_command(root_jobs.__name__, getpass.getuser(), "--config", CONFIG)
    with subprocess.Popen(command, env=os.environ | {"RUNTIME_DIRECTORY": str(tmp_path)}) as service:
        try:
            monkeypatch.setenv(ROOT_JOBS, str(tmp_path / "socket"))
            await until((tmp_path / "socket").exists, "the service's socket")
            yield Jobs(tmp_path, {})
        finally:
            service.kill()


async def _ended(jobs: Jobs, action: str, arguments: list[str], config: str = CONFIG) -> ConsoleJob:
    job = ConsoleJob(jobs.folder_of("crm", "0" * 12), action, "Title", arguments, config, "Ada", "2027-01-01T00:00Z")
    jobs.start(job)
    await until(lambda: job.end() and not jobs.has_runners(), "the end of the job")
    return job


async def test_a_command_of_the_console_is_run(jobs: Jobs) -> None:
    job = await _ended(jobs, "failover", ["failover", "--to=recovery", "--here", "--reason=a person ordered it"])
    assert CONFIG in str(job.output().error)


@pytest.mark.parametrize(
    ("arguments", "config"),
    [(["status"], CONFIG), (["failover", "--config=/other.toml"], CONFIG), (["failover"], "/other.toml")],
)
async def test_another_command_or_other_settings_are_refused(jobs: Jobs, arguments: list[str], config: str) -> None:
    job = await _ended(jobs, "failover", arguments, config)
    assert "may not run this command" in job.log_tail()
    assert job.output().error is None


async def test_without_the_service_the_job_ends_with_the_reason(jobs: Jobs, tmp_path: Path) -> None:
    (tmp_path / "socket").unlink()
    assert "does not run" in (await _ended(jobs, "failover", ["failover"])).log_tail()
