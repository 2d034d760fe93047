"""The demo's judge detects every difference between a recovered database and the confirmed changes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support import forked
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Polls
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server
from threefold_crm.demo.judge import LedgerVerdict, judge, read_base, save_base
from threefold_crm.demo.ledger import read_ledger
from threefold_crm.sample.generator import SampleSizes, load

pytestmark = pytest.mark.slow

SMALL = SampleSizes(accounts=100, contacts=400, products=20, queries=400, requests=300, interactions=800)


class Site:
    """A PostgreSQL that was killed with -9 under load and has recovered."""

    def __init__(self, folder: Path) -> None:
        port = free_port()
        self.server = Server(find_binaries(), folder / "data", port)
        self.dsn = f"host=127.0.0.1 port={port} user=postgres dbname=postgres password=secret"
        self.ledger, self.base = folder / "ledger", folder / "base"

    def run(self) -> None:
        asyncio.run(self._up(password="secret"))
        with psycopg.connect(self.dsn) as connection:
            load(connection, 1, SMALL)
            save_base(connection, self.base)
        command = [sys.executable, "-m", "threefold_crm.demo.writers", "--clients", "4", "--pause", "0.002"]
        dsn = self.dsn.replace(" password=secret", "")
        writers = forked.Popen(
            [*command, "--dsn", dsn, "--ledger", str(self.ledger)], env={**os.environ, "PGPASSWORD": "secret"}
        )
        for _ in Polls("300 acknowledged changes"):
            if self.ledger.exists() and len(read_ledger(self.ledger).acked) > 300:
                break
        self.server.kill()
        assert writers.wait(HANG_S) == 0
        asyncio.run(self._up(password=None))

    async def _up(self, password: str | None) -> None:
        if password:
            await self.server.initdb(password=password, sync=False)
        await self.server.start()

    def judge_after(self, *statements: str) -> LedgerVerdict:
        """Judge the database with these changes, which are rolled back afterwards."""
        with psycopg.connect(self.dsn) as connection:
            connection.execute("SET session_replication_role = replica")  # damage runs no triggers
            for statement in statements:
                assert connection.execute(statement.encode()).rowcount > 0, statement
            verdict = judge(connection, read_ledger(self.ledger), read_base(self.base))
            connection.rollback()
            return verdict


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    folder = Path(tempfile.mkdtemp(prefix="threefold-ledger-", dir="/tmp"))
    folder.chmod(0o755)
    site = Site(folder)
    try:
        site.run()
        yield site
    finally:
        with contextlib.suppress(Exception):
            site.server.kill()
        shutil.rmtree(folder)


def last_row(site: Site, table: str, accept: Callable[[Any], bool]) -> str:
    """The id of the last row whose newest change was acknowledged."""
    ledger = read_ledger(site.ledger)
    unsettled = {row.id for change, rows in ledger.tried.items() if change not in ledger.acked for row in rows}
    rows = [row for change in ledger.acked for row in ledger.tried[change]]
    return next(row.id for row in reversed(rows) if row.table == table and row.id not in unsettled and accept(row))


def test_acknowledged_changes_survive_a_crash(site: Site) -> None:
    verdict = site.judge_after()
    assert verdict.exact, verdict
    assert verdict.acked > 300
    assert asdict(verdict)["rows"]["accounts"] == SMALL.accounts  # as `demo --json` prints it


def test_lost_and_altered_rows_are_distinguished(site: Site) -> None:
    mail = last_row(site, "interactions", lambda row: row.version == 1)
    request = last_row(site, "requests", lambda row: row.version >= 2)
    verdict = site.judge_after(f"DELETE FROM crm.interactions WHERE id = '{mail}'")
    assert (len(verdict.lost), verdict.lost_changes) == (1, 1)
    verdict = site.judge_after(f"UPDATE crm.requests SET version = version - 1 WHERE id = '{request}'")
    assert (len(verdict.lost), verdict.altered) == (1, ())
    verdict = site.judge_after(f"UPDATE crm.requests SET subject = 'x' WHERE id = '{request}'")
    assert "differs in subject" in verdict.altered[0]


def test_duplicate_changes_and_unknown_rows_are_unexplained(site: Site) -> None:
    request = last_row(site, "requests", lambda row: row.version >= 2)
    verdict = site.judge_after(f"UPDATE crm.requests SET version = version + 1 WHERE id = '{request}'")
    assert len(verdict.unexplained) == 1
    verdict = site.judge_after(
        "INSERT INTO crm.accounts (id, name, industry, country, city, employees)"
        " VALUES (gen_random_uuid(), 'x', 'x', 'DE', 'x', 1)"
    )
    assert "no change made it" in verdict.unexplained[0]


def test_rows_without_changes_are_compared_too(site: Site) -> None:
    verdict = site.judge_after("UPDATE crm.products SET price_cents = 1 WHERE sku LIKE '%-0003'")
    assert "no change touched it" in verdict.altered[0]
    verdict = site.judge_after(
        "UPDATE crm.queries SET product_id = NULL",
        "UPDATE crm.requests SET product_id = NULL",
        "DELETE FROM crm.products",
    )
    assert sum("products" in line for line in verdict.lost) == SMALL.products


def test_judgement_at_a_point_in_time_needs_only_earlier_changes(site: Site) -> None:
    ledger = read_ledger(site.ledger)
    moment = sorted(ack.at for ack in ledger.acked.values())[100]
    with psycopg.connect(site.dsn) as connection:
        verdict = judge(connection, ledger, read_base(site.base), until=moment)
    assert verdict.exact
    assert verdict.acked == 101
