"""`python -m bench.idle`: counts the requests that the stores of an idle system receive, and prices them.

- *cold*: the DRaaS server with its monitoring.
- *existing*: what `threefold up` runs for an existing database with [alerts]: also the console and `records watch`.
- *trial*: all that `threefold up` runs for a trial: also the CRM and the plan.
- *warm*: the DRaaS server, the agent of a warm standby, and a sentinel.

``--commit-every 60`` adds one commit a minute, as an application's scheduler makes. The count then includes the WAL
that PostgreSQL writes after a commit: a record of the running transactions, and a checkpoint every five minutes.

The set-ups run at the same time. Listings count as writes, as providers bill them. Some work is done only every ten
minutes or every hour: ``--seconds 3600`` includes it.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psycopg

from bench.counted_stack import CountedStack, Requests, usd_a_year, writes_in
from threefold.host.init.create import create_home, random_ports
from threefold.host.process_table import ProcessRole, roles_under_up
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.stack import Stack
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.settings.home import Home

SETUPS: Final = ("cold", "existing", "trial", "warm")
_STORES: Final = 3
_DATABASES: Final = "SELECT datname FROM pg_database WHERE datallowconn"


@dataclass(frozen=True, slots=True)
class Timing:
    """The seconds before the count, of the count, and between two commits. With 0 there are no commits."""

    settle_s: float
    count_s: float
    commit_every_s: float


async def measure(folder: Path, setup: str, source: Path | None, timing: Timing) -> Requests:
    await asyncio.to_thread(create_home, folder, ports=random_ports(), standby="warm" if setup == "warm" else "cold")
    if source:  # earlier builds refuse this setting, which affects only prune
        config = Home.at(folder).config
        config.write_text(config.read_text().replace("log_between_copies", "# log_between_copies"))
    stack = CountedStack(Home.at(folder), source)
    reports = RestartCallbacks(print, print)
    try:
        await stack.start_stores()
        await stack.start_primary()
        await stack.start_standby()
        await stack.start_protect()
        if setup == "existing":
            await stack.keep("console", ["console"], reports)
            if ProcessRole.WATCH in roles_under_up(stack.home):
                await stack.keep_role(ProcessRole.WATCH, reports)
        if setup == "trial":
            await stack.start_crm()
            await stack.start_console(reports)
            if ProcessRole.WATCH in roles_under_up(stack.home):
                await stack.keep_role(ProcessRole.WATCH, reports)
        if setup == "warm":
            await stack.keep("sentinel", ["sentinel"], reports)
        async with await psycopg.AsyncConnection.connect(stack.home.superuser_conninfo(), autocommit=True) as session:
            await session.execute("ALTER SYSTEM SET autovacuum = off")  # it would tidy up the set-up during the count
            await session.execute("SELECT pg_reload_conf()")
            await session.execute("CREATE TABLE scheduler AS SELECT now() AS ran_at")
            await stack.snapshot()
            for (name,) in await (await session.execute(_DATABASES)).fetchall():
                await _vacuum(stack, name)
            await session.execute("CHECKPOINT")  # PostgreSQL skips the next ones while nothing is written
            return await _count(stack, session, timing)
    finally:
        await stack.stop_process("sentinel")
        await stack.stop()


async def _count(stack: CountedStack, session: psycopg.AsyncConnection, timing: Timing) -> Requests:
    clock = SystemClock()
    commits = asyncio.create_task(_commit_regularly(session, timing.commit_every_s))
    try:
        await clock.sleep(timing.settle_s)
        before = stack.requests
        await clock.sleep(timing.count_s)
        if commits.done():
            commits.result()  # a count without its commits would be too low
        return stack.requests - before
    finally:
        await cancel_and_wait(commits)


async def _commit_regularly(session: psycopg.AsyncConnection, every_s: float) -> None:
    while every_s:
        await session.execute("UPDATE scheduler SET ran_at = now()")
        await SystemClock().sleep(every_s)


async def _vacuum(stack: Stack, database: str) -> None:
    """The first read of a new row would set hint bits. With checksums that writes WAL, which wakes the leader."""
    dsn = stack.home.superuser_conninfo()
    async with await psycopg.AsyncConnection.connect(dsn, dbname=database, autocommit=True) as session:
        await session.execute("VACUUM (FREEZE)")


def _show(name: str, requests: Requests, seconds: float, *, keys: bool) -> None:
    writes = writes_in(requests)
    usd = usd_a_year(requests, seconds)
    each = _STORES * seconds
    rates = f"{requests.total() / each:.3f} a second to each store, {writes / each:.3f} writes"
    print(f"{name}: {rates}, {usd:.0f} USD a year")
    for (kind, key), count in requests.most_common() if keys else ():
        print(f"  {count / each:7.3f}  {kind:5}  {key}")


async def _run(options: argparse.Namespace, base: Path, builds: Mapping[str, Path | None]) -> None:
    timing = Timing(options.settle, options.seconds, options.commit_every)
    async with asyncio.TaskGroup() as group:
        runs = {
            (setup, build): group.create_task(measure(base / f"{setup}{number}", setup, source, timing))
            for setup in options.setups
            for number, (build, source) in enumerate(builds.items())
        }
    for (setup, build), run in runs.items():
        _show(f"{setup} {build}".strip(), run.result(), options.seconds, keys=options.keys)
        if build:
            print(f"{setup}: {runs[setup, ''].result().total() / run.result().total():.3f} of the requests of {build}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.idle", description="Count the requests of an idle system.")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=SETUPS)
    parser.add_argument("--settle", type=float, default=75, help="seconds before the count begins")
    parser.add_argument("--seconds", type=float, default=120, help="duration of the count")
    parser.add_argument("--commit-every", type=float, default=0, metavar="SECONDS", help="commit at this interval")
    parser.add_argument("--against", metavar="COMMIT", help="also count the build of this commit")
    parser.add_argument("--keys", action="store_true", help="show the requests by key")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="threefold-idle-") as folder:
        base, builds = Path(folder), dict[str, Path | None]({"": None})
        base.chmod(0o755)  # PostgreSQL may run as another user
        if options.against:
            archive = subprocess.check_output(["git", "archive", options.against, "src"])
            subprocess.run(["tar", "-xC", base], input=archive, check=True)
            builds[options.against] = base / "src"
        asyncio.run(_run(options, base, builds))


if __name__ == "__main__":
    main()
