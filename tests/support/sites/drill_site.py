"""Runs `threefold drill run` on a `Site`, and looks for what it leaves behind."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from tests.support.sites.protect_process import Process, Site


def configure(here: Site, plan: str = "", *, more: str = "", system: str = "", work: Path | None = None) -> None:
    """``plan``: keys of the default drill plan."""
    table = f'[[drill.plan]]\nname = "default"\n{plan}\n' if plan else ""
    here.configure(system=system, more=f'{more}\n[drill]\nwork_dir = "{work or here.home / "work"}"\n{table}')


def command(text: str) -> str:
    return f"command = {json.dumps(text)}\n"


def psql(here: Site, *statements: str) -> str:
    program = str(here.primary.server.binaries.program("psql"))
    return shlex.join([program, "-XAt", *(part for each in statements for part in ("-c", each))])


def lines(process: Process, kind: str) -> list[dict[str, Any]]:
    found = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    return [line for line in found if line.get("type") == kind]


async def finished(process: Process, code: int) -> dict[str, Any]:
    """The result of a drill, which has its report."""
    assert await process.ended() == code, process.output[-3000:]
    assert "Traceback" not in process.output, process.output
    assert lines(process, "result"), process.output[-3000:]
    (result,) = lines(process, "result")
    assert result["outcome"] in (Path(result["report"]["folder"]) / "report.html").read_text().lower()
    assert [check["passed"] for check in result["clean_up"]] == [True, True]
    return result


def start(here: Site, *arguments: str, first: str = "", **variables: str) -> Process:
    """Starts any command, also one with a subcommand. ``first``: code that runs before it."""
    code = f"{first}\nfrom threefold.cli.main import run; run()"
    log = here.home / f"{arguments[0]}-{len(here.processes)}.log"
    here.processes.append(Process(["-c", code, *arguments, "-c", here.config], log, here.environment() | variables))
    return here.processes[-1]


def begin(here: Site, *options: str, **more: str) -> Process:
    return start(here, "drill", "run", "--json", *options, **more)


async def answer(here: Site, *options: str, code: int = 0) -> dict[str, Any]:
    """The result or the error of a `drill run` that does not start a drill."""
    process = begin(here, *options)
    assert await process.ended() == code, process.output
    return lines(process, "error" if code else "result")[0]


async def drill(here: Site, code: int = 0) -> dict[str, Any]:
    result = await finished(begin(here), code)
    assert_nothing_left(here)
    return result


def processes(here: Site) -> list[psutil.Process]:
    """Those of the copy and of the application's check."""
    found, work = [], str(here.home / "work")
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process.cwd().startswith(work) or process.environ().get("HOME", "").startswith(work):
                found.append(process)
    return found


def assert_nothing_left(here: Site) -> None:
    assert not list((here.home / "work").glob("*"))
    assert not processes(here)
