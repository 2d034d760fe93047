"""Measures the copy of a managed source with stores 20 ms away, against a plain subscriber on the same server.

`python -m bench.source`. The load is pgbench's simple update (``-N``). Only the measured subscriber runs.

- Backlog: the worker is suspended while the source commits. The time runs until the slot has confirmed everything.
- Zero loss: the source's commits wait for the subscriber. The plain one is 20 ms away, and flushes each commit.
"""

from __future__ import annotations

import argparse
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median
from typing import Final

import psutil

from bench.commit import measure
from bench.distance import ROUND_TRIP_S, distant_stores
from bench.network import relay
from bench.rig import STORES, Rig
from threefold.host.init.create import free_ports
from threefold.settings.home import SUPERUSER

_STANDBY: Final = "threefold_source_crm"
_WRITERS: Final = 4
_WORKER: Final = "SELECT pid FROM pg_stat_subscription WHERE received_lsn IS NOT NULL"


def _pgbench(source: Rig, *options: str) -> None:
    dsn = " ".join(f"{name}={value}" for name, value in source.conninfo.items())
    command = [source.program("pgbench"), *options, f"{dsn} dbname=postgres options=-csynchronous_commit=off"]
    subprocess.run(command, check=True, capture_output=True)


def _dsn(port: int) -> str:
    return f"host=127.0.0.1 port={port} user={SUPERUSER} dbname=postgres"


@contextmanager
def _plain(source: Rig, copy: Rig, port: int, synchronous_commit: str) -> Iterator[None]:
    dsn = f"{_dsn(port)} password={source.home.secret('postgres.password')}"
    source.sql("TRUNCATE pgbench_history; CREATE PUBLICATION plain FOR ALL TABLES")
    _pgbench(copy, "-i", "-I", "dtp")
    options = f"synchronous_commit = {synchronous_commit}"
    copy.sql(f"CREATE SUBSCRIPTION {_STANDBY} CONNECTION '{dsn}' PUBLICATION plain WITH ({options})")
    copy.until(lambda: not copy.sql("SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"), "the first copy")
    yield
    copy.sql(f"DROP SUBSCRIPTION {_STANDBY}")
    source.sql("DROP PUBLICATION plain; TRUNCATE pgbench_history")


@contextmanager
def _ours(source: Rig, copy: Rig) -> Iterator[None]:
    with copy.home.config.open("a") as settings:
        settings.write(
            f'\n[source]\ndsn = "{_dsn(source.home.primary_port)}"\n'
            f'password = "file:{source.home.folder}/secrets/postgres.password"\n'
            f'copy_user = "{SUPERUSER}"\ncopy_password = "file:secrets/postgres.password"\n'
        )
    with distant_stores(copy, ROUND_TRIP_S / 2), copy.ours():
        copy.json("source", "init")
        copy.start("source", *copy.threefold("source", "run", "--config", str(copy.config)))
        relayed = f"{_WORKER} AND subid IN (SELECT oid FROM pg_subscription WHERE subsynccommit = 'off')"
        copy.until(lambda: bool(copy.sql(relayed)), "the relay")
        yield
        copy.stop("source")


def _backlog(source: Rig, copy: Rig, transactions: int) -> float:
    """Transactions a second."""
    worker = psutil.Process(int(str(copy.sql(_WORKER)[0][0])))
    worker.suspend()
    try:
        _pgbench(source, "-N", "-n", "-M", "prepared", f"-c{_WRITERS}", f"-t{transactions // _WRITERS}")
        ((end,),) = source.sql("INSERT INTO pgbench_history DEFAULT VALUES RETURNING pg_current_wal_insert_lsn()")
    finally:
        worker.resume()
    before, started = copy.cpu(), time.monotonic()
    with source.connect() as connection:
        query = "SELECT 1 FROM pg_replication_slots WHERE NOT temporary AND confirmed_flush_lsn > %s"
        copy.until(lambda: bool(connection.execute(query, [end]).fetchall()), "the backlog", within=300)
    rate = transactions / (time.monotonic() - started)
    used = {name: round((spent - before[name]) * 1e6 / transactions) for name, spent in copy.cpu().items()}
    print(f"{rate:.0f} a second; µs of processor time for each: {used}", flush=True)
    return rate


def _zero_loss(source: Rig, clients: list[int], seconds: int) -> dict[str, float]:
    source.require(f"ANY 1 ({_STANDBY})")
    source.until_streaming((_STANDBY,))
    rates = {f"zero loss, {each} clients": measure(source, each, seconds).tps for each in clients}
    source.require("")
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--transactions", type=int, default=100_000, help="in each backlog")
    parser.add_argument("--rounds", type=int, default=3, help="backlogs for each subscriber; the median counts")
    parser.add_argument("--clients", type=int, nargs="*", default=[1, 32, 128], help="with zero loss")
    parser.add_argument("--seconds", type=int, default=4, help="for each number of clients")
    given = parser.parse_args()
    with (
        Rig(settings={"wal_level": "logical", "wal_sender_timeout": "10min"}) as source,
        Rig(settings={"wal_retrieve_retry_interval": "200ms", "wal_receiver_timeout": "10min"}) as copy,
    ):

        def backlog() -> dict[str, float]:
            return {"backlog": median(_backlog(source, copy, given.transactions) for _ in range(given.rounds))}

        for name in STORES:
            source.stop(name)
        source.sql("DROP ROLE threefold")  # the copy's server has its own
        _pgbench(source, "-i")
        near, (far,) = source.home.primary_port, free_ports(1)
        with _plain(source, copy, near, "off"):
            plain = backlog()
        with relay(source, [(far, near)], delay=ROUND_TRIP_S / 2), _plain(source, copy, far, "local"):
            plain |= _zero_loss(source, given.clients, given.seconds)
        with _ours(source, copy):
            ours = backlog() | _zero_loss(source, given.clients, given.seconds)
    print("| transactions a second | plain subscriber | Threefold | ratio |\n|---|---|---|---|")
    for name, rate in ours.items():
        print(f"| {name} | {plain[name]:,.0f} | {rate:,.0f} | {rate / plain[name]:.2f} |")


if __name__ == "__main__":
    main()
