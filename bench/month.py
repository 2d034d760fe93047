"""`python -m bench.month`: runs `threefold up` for a month in an hour, and shows whether anything keeps growing.

`up` protects an existing database and a folder. An application updates five rows a second, uploads one file a second,
and deletes the oldest one. Its primary reloads its settings once a day. Each short day (short_days.py) has a snapshot,
a prune and a new epoch, the first night a drill, and each week a scrub. The retention is one day. At the end, another
drill recovers what the prunes have left.

Exits with 1 if a figure grows, or if a job fails.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shutil
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import psycopg

from bench import short_days
from bench.month_figures import Sample, Trend, take_sample, trends
from threefold.host.init.create import free_ports
from threefold.host.up.supervised_child import Child, start, wait_until_ready
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server
from threefold.protect.guard.guard_process import stop_guard
from threefold.settings.home import Home

MIN_DAYS: Final = 15  # the stores level off after about six
_PASSWORD: Final = "only for a benchmark"
_ROWS: Final = 1000
_FILES: Final = 20
_FILE_BYTES: Final = 20_000
_COMMITS_A_SECOND: Final = 5
_SAMPLED_AT: Final = 0.95  # the time of day, after the jobs
_START_TIMEOUT_S: Final = 300
_JOB_LINE: Final = re.compile(r"(snapshot|prune|scrub|drill): done; next run")
_CLOCK: Final = SystemClock()


@dataclass(frozen=True, slots=True)
class Month:
    """The outcome of a run. ``jobs``: the days on which each job succeeded. ``problems``: failed jobs and restarts."""

    trends: list[Trend]
    jobs: Mapping[str, list[int]]
    problems: list[str]
    commits: int
    output_bytes: int


class _Output:
    """What `up` prints. ``day``: the present one, from 1; 0 before the first midnight."""

    def __init__(self, day: Callable[[], int]) -> None:
        self.jobs: dict[str, list[int]] = {}
        self.problems: list[str] = []
        self.bytes = 0
        self.is_running = False
        self._day = day

    def add(self, _process: str, line: str) -> None:
        self.bytes += len(line) + 1
        self.is_running |= "Threefold is running" in line
        if done := _JOB_LINE.search(line):
            self.jobs.setdefault(done[1], []).append(self._day())
        elif "; next attempt " in line or "the next start of" in line:
            self.problems.append(f"day {self._day()}: {line}")


async def run_month(
    base: Path, days: int, day_s: float, ports: Callable[[int], int], on_sample: Callable[[int, Sample], None]
) -> Month:
    """``base``: an empty folder that PostgreSQL's user can enter. ``ports``: the first of so many free ports."""
    async with _primary(base, ports(1)) as dsn:
        home = await _init(base, dsn, day_s, ports)
        midnight = _CLOCK.now().timestamp() + min(day_s, 30)
        environment = {"PYTHONPATH": str(base / "site"), short_days.VARIABLE: f"{midnight} {day_s}"}
        output = _Output(lambda: int((_CLOCK.now().timestamp() - midnight) // day_s) + 1)
        up = await _threefold(["up", str(home.folder), "--admin", "postgres", "--verbose"], output.add, environment)
        samples, commits = list[Sample](), Counter[str]()
        try:
            await wait_until_ready(lambda: output.is_running, up, "it ran", within=_START_TIMEOUT_S)
            application = asyncio.create_task(_application(dsn, base / "uploads", day_s, commits))
            # On a busy machine, the start takes several short days. They have no workload, so they do not count.
            days_of_start = max(int((_CLOCK.now().timestamp() - midnight) // day_s), 0)
            for day in range(days):
                sampled_at = midnight + (days_of_start + day + _SAMPLED_AT) * day_s
                await _CLOCK.sleep(max(sampled_at - _CLOCK.now().timestamp(), 0))
                if application.done():
                    application.result()
                samples.append(await take_sample(home, up.pid))
                on_sample(day + 1, samples[-1])
            await cancel_and_wait(application)
            await _command("drill", "run", "--config", str(home.config))
        finally:
            await up.stop(within=60, number=signal.SIGINT)
            await asyncio.to_thread(stop_guard, home.settings)  # it outlives `up`
    return Month(trends(samples), output.jobs, output.problems, commits.total(), output.bytes)


@asynccontextmanager
async def _primary(base: Path, port: int) -> AsyncIterator[str]:
    """Yields the superuser's connection string, without the password."""
    server = Server(find_binaries(None), base / "primary", port)
    await server.initdb(password=_PASSWORD, sync=False)
    try:
        await server.start()
        dsn = f"host=127.0.0.1 port={port} user=postgres dbname=postgres"
        async with await psycopg.AsyncConnection.connect(dsn, password=_PASSWORD) as session:
            await session.execute("CREATE TABLE notes (id int PRIMARY KEY, text text)")
            await session.execute("INSERT INTO notes SELECT n, md5(n::text) FROM generate_series(1, %s) n", [_ROWS])
        yield dsn
    finally:
        server.kill()


async def _init(base: Path, dsn: str, day_s: float, ports: Callable[[int], int]) -> Home:
    for name in ("site", "uploads"):
        (base / name).mkdir()
    shutil.copy(short_days.__file__, base / "site/sitecustomize.py")
    for number in range(_FILES):
        _upload(base / "uploads", number)
    (phrase := base / "passphrase").touch(mode=0o600)
    phrase.write_text("a passphrase only for a benchmark")
    options = ["--files", f"uploads={base / 'uploads'}", "--passphrase-file", str(phrase), "--port", str(ports(8))]
    await _command("init", str(base / "dr"), "--database", dsn, "--max-wait", "30s", *options)
    config = base / "dr/threefold.toml"
    others = re.sub(r"(?ms)^\[retention\]$.*?(?=^\[|\Z)", "", config.read_text())
    periods = f'pitr = "{day_s:.0f}s"\ngrace = "{day_s / 2:.0f}s"\ndaily = 0\nweekly = 0\nmonthly = 0'
    config.write_text(f"{others}\n[retention]\n{periods}\nrepack_least_mib = 0\n")
    return Home.at(base / "dr")


async def _threefold(arguments: list[str], on_line: Callable[[str, str], None], more: Mapping[str, str]) -> Child:
    environment = {"PGPASSWORD": _PASSWORD, "THREEFOLD_METRICS_LISTEN": "off", "COLUMNS": "1000", **more}
    return await start(arguments[0], ["threefold", *arguments], on_line, environment=environment)


async def _command(*arguments: str) -> None:
    child = await _threefold(list(arguments), lambda *_: None, {})
    if await child.ended():
        raise RuntimeError(f"threefold {arguments[0]} failed: {child.last_error}")


def _upload(folder: Path, number: int) -> None:
    (folder / f"file-{number}").write_bytes(os.urandom(_FILE_BYTES))
    (folder / f"file-{number - _FILES}").unlink(missing_ok=True)


async def _application(dsn: str, uploads: Path, day_s: float, commits: Counter[str]) -> None:
    """Runs until cancelled. The database and the folder keep their sizes, so all growth is Threefold's."""
    reloaded_at = _CLOCK.monotonic()
    async with await psycopg.AsyncConnection.connect(dsn, password=_PASSWORD, autocommit=True) as session:
        for number in count():
            if number % _COMMITS_A_SECOND == 0:
                _upload(uploads, _FILES + number // _COMMITS_A_SECOND)
            await session.execute("UPDATE notes SET text = md5(text) WHERE id = %s", [number % _ROWS + 1])
            commits["update"] += 1
            if _CLOCK.monotonic() - reloaded_at > day_s:
                reloaded_at += day_s
                await session.execute("SELECT pg_reload_conf()")
            await _CLOCK.sleep(1 / _COMMITS_A_SECOND)


def _show_day(day: int, sample: Sample) -> None:
    totals = {unit: sum(value for (of, _), value in sample.items() if of == unit) for unit, _ in sorted(sample)}
    units = ("MB of memory", "open files", "objects", "kB stored")
    print(f"day {day:2}: " + ", ".join(f"{totals[unit]:.0f} {unit}" for unit in units), flush=True)


def show(month: Month, days: int) -> None:
    print(f"\n{'the median of each third':34}{'first':>9}{'second':>9}{'last':>9}{'a day':>8}")
    for each in month.trends:
        verdict = "  GROWS" if each.grows else "  permanent" if each.is_permanent else ""
        thirds = "".join(f"{value:9.1f}" for value in each.thirds)
        print(f"{each.unit:13}{each.name:21}{thirds}{each.a_day:+8.2f}{verdict}")
    print(f"\n{month.commits} commits; " + ", ".join(f"{len(runs)} x {name}" for name, runs in month.jobs.items()))
    print(f"`up` printed {month.output_bytes / days / 1e3:.1f} kB a day. The drill after the last day passed.")
    print(*month.problems, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.month", description="Run `threefold up` with short days.")
    parser.add_argument("--days", type=int, default=30, help=f"at least {MIN_DAYS}")
    parser.add_argument("--minutes", type=float, default=60, help="the duration of all days")
    options = parser.parse_args()
    if options.days < MIN_DAYS:
        parser.error(f"--days must be at least {MIN_DAYS}")
    with tempfile.TemporaryDirectory(prefix="threefold-month-") as folder:
        Path(folder).chmod(0o755)  # PostgreSQL may run as another user
        day_s = options.minutes * 60 / options.days
        month = asyncio.run(run_month(Path(folder), options.days, day_s, lambda _: free_ports(1)[0], _show_day))
    show(month, options.days)
    sys.exit(bool(month.problems) or any(each.grows for each in month.trends))


if __name__ == "__main__":
    main()
