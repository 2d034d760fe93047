"""Clients that write while the sites fail. They follow the active site and record each change and acknowledgement.

    python -m tests.system.scenarios.clients --name third --ledger FILE --hosts A,B --connections 3

Each change is one statement and one transaction: it appends an entry to a list, or transfers money between two
accounts. ``try`` is recorded before it is sent, ``ack`` after PostgreSQL has committed without the warning that it
stopped waiting for the standby. A change without ``ack`` may or may not be stored.

A line of the ledger: ``{"try": item, "kind": "append"|"transfer", "to": .., "at": s}``, ``{"ack": item, "position": n,
"timeline": n, "site": host, "at": s}``. Times are CLOCK_MONOTONIC, which all processes of a machine share. checker.py
uses them to order changes, and wrong clocks do not affect them.

A connection that hangs for `_TIMEOUT_S` is closed without a cancel request, which would make an unprotected change
visible. The hosts are tried in turn, because an isolated server still claims to accept writes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from tests.support.waiting import delay

KEYS = 8
ACCOUNTS = 10
BALANCE = 1000
_TIMEOUT_S = 8.0

SCHEMA = f"""
CREATE TABLE keys (key int PRIMARY KEY, count int NOT NULL);
INSERT INTO keys SELECT i, 0 FROM generate_series(1, {KEYS}) i;
CREATE TABLE entries (key int, position int, item text NOT NULL, PRIMARY KEY (key, position));
CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL);
INSERT INTO accounts SELECT i, {BALANCE} FROM generate_series(1, {ACCOUNTS}) i;
CREATE TABLE transfers (item text, debtor int, creditor int, amount int);
"""

_APPEND = b"""
WITH next AS (UPDATE keys SET count = count + 1 WHERE key = %s RETURNING key, count)
INSERT INTO entries SELECT key, count, %s FROM next RETURNING position
"""
# The two accounts are locked in order, so that two transfers do not wait for each other.
_TRANSFER = b"""
WITH both_of_them AS (SELECT id FROM accounts WHERE id IN (%(debtor)s, %(creditor)s) ORDER BY id FOR UPDATE),
     moved AS (UPDATE accounts SET balance = balance + CASE WHEN accounts.id = %(debtor)s THEN -%(amount)s
               ELSE %(amount)s END FROM both_of_them WHERE accounts.id = both_of_them.id)
INSERT INTO transfers VALUES (%(item)s, %(debtor)s, %(creditor)s, %(amount)s) RETURNING 0
"""


class Client:
    """Opens one connection after the other and writes."""

    def __init__(self, name: str, ledger: int, hosts: list[str], dsn: str, pause: float, seed: int) -> None:
        self._name = name
        self._ledger = ledger
        self._hosts = hosts
        self._dsn = dsn
        self._pause = pause
        self._rng = random.Random(f"{seed} {name}")
        self._number = 0
        self._warned = False

    async def work(self) -> None:
        attempt = self._rng.randrange(len(self._hosts))
        while True:
            host = self._hosts[attempt % len(self._hosts)]
            with suppress(psycopg.Error, TimeoutError, OSError):
                await self._at(host)
            attempt += 1
            await delay(0.1 + 0.2 * self._rng.random())

    async def _at(self, host: str) -> None:
        conninfo = make_conninfo(self._dsn, host=host)
        async with asyncio.timeout(4):
            connection = await psycopg.AsyncConnection.connect(conninfo, autocommit=True)
        try:
            connection.add_notice_handler(self._notice)
            async with asyncio.timeout(_TIMEOUT_S):
                cursor = await connection.execute("SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)")
                row = await cursor.fetchone()
            timeline = int(row[0], 16) if row else 0
            while True:
                async with asyncio.timeout(_TIMEOUT_S):
                    await self._change(connection, host, timeline)
                await delay(self._pause * (0.5 + self._rng.random()))
        finally:
            # Closed, not cancelled: a cancel request would end PostgreSQL's wait for the standby.
            connection.pgconn.finish()

    async def _change(self, connection: psycopg.AsyncConnection[Any], host: str, timeline: int) -> None:
        self._number += 1
        item = f"{self._name}-{self._number}"
        self._warned = False
        if self._rng.random() < 0.6:
            key = self._rng.randint(1, KEYS)
            self._record_attempt(item, kind="append", to=key)
            cursor = await connection.execute(_APPEND, (key, item))
        else:
            debtor, creditor = self._rng.sample(range(1, ACCOUNTS + 1), 2)
            amount = self._rng.randint(1, 50)
            self._record_attempt(item, kind="transfer", to=[debtor, creditor, amount])
            values = {"debtor": debtor, "creditor": creditor, "amount": amount, "item": item}
            cursor = await connection.execute(_TRANSFER, values)
        row = await cursor.fetchone()
        if not self._warned and row is not None:
            self._write({"ack": item, "position": row[0], "timeline": timeline, "site": host})

    def _record_attempt(self, item: str, **what: Any) -> None:
        self._write({"try": item, **what})

    def _write(self, line: dict[str, Any]) -> None:
        os.write(self._ledger, json.dumps({**line, "at": time.monotonic()}).encode() + b"\n")

    def _notice(self, notice: psycopg.errors.Diagnostic) -> None:
        self._warned |= notice.severity_nonlocalized == "WARNING"


async def work(given: argparse.Namespace) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    ledger = os.open(given.ledger, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    # Detects a lost host within seconds. A primary that waits for its standby still responds to keepalives.
    dsn = make_conninfo(
        given.dsn,
        target_session_attrs="read-write",
        connect_timeout="3",
        tcp_user_timeout="6000",
        keepalives_idle="2",
        keepalives_interval="1",
        keepalives_count="3",
    )
    hosts = given.hosts.split(",")
    name = f"{given.name}{os.getpid()}-"  # a restarted process needs new names for its changes
    workers = [Client(f"{name}{n}", ledger, hosts, dsn, given.pause, given.seed) for n in range(given.connections)]
    tasks = [asyncio.create_task(each.work()) for each in workers]
    print("at work", flush=True)
    await asyncio.wait([asyncio.create_task(stop.wait()), *tasks], return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if task.done():
            task.result()  # a client ends only with an error
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Clients of the scenarios, with a ledger of acknowledged changes")
    parser.add_argument("--name", required=True)
    parser.add_argument("--ledger", type=Path, required=True)
    parser.add_argument("--dsn", required=True, help="without hosts and password, which is in PGPASSWORD")
    parser.add_argument("--hosts", required=True)
    parser.add_argument("--connections", type=int, default=3)
    parser.add_argument("--pause", type=float, default=0.03)
    parser.add_argument("--seed", type=int, default=1)
    asyncio.run(work(parser.parse_args()))


if __name__ == "__main__":
    main()
