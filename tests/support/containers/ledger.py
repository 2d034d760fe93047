"""The work of an application in a container, and a ledger of what its database has confirmed."""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg

from tests.support.invariant import check_invariant
from tests.support.waiting import Polls, delay_thread

PASSWORD = "the-superuser-password"
TABLE = "CREATE TABLE orders (file text PRIMARY KEY, content text)"
# Looks up each order by its primary key. An index that was built for another sort order misses some.
ROWS_BY_INDEX = """
SET enable_seqscan = off;
SELECT json_object_agg(name, (SELECT content FROM orders WHERE file = name)) FROM orders AS known(name)
"""
SORT_ORDER = "SELECT current_setting('lc_collate'), least('a', 'B')"  # en_US.utf8 has a first, except on Alpine


class Ledger:
    """Orders in ``database``, each with a file in ``files`` that belongs to the user number ``owner``.

    ``confirmed``: the content of the files whose rows were confirmed. ``commit_s``: how long each commit took.
    """

    def __init__(self, database: str, address: tuple[str, int], files: Path, owner: int, mode: int = 0o644) -> None:
        self.address, self.files = address, files
        self._database, self._owner, self._mode = database, owner, mode
        self.confirmed: dict[str, str] = {}
        self.commit_s: list[float] = []

    def sql(self, statement: str, *values: object, database: str = "") -> list[tuple[Any, ...]]:
        login = {"host": self.address[0], "port": self.address[1], "user": "postgres", "password": PASSWORD}
        login |= {"sslmode": "disable", "connect_timeout": 60}  # a destroyed container does not answer
        with psycopg.connect(**login, dbname=database or self._database, autocommit=True) as link:
            cursor = link.execute(statement, values or None)
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.description else []

    def order(self) -> None:
        """Write a file, commit the row that names it, and note both. Each locale sorts the names in its own way."""
        name, content = secrets.token_urlsafe(12), secrets.token_hex(500)
        (self.files / name).write_text(content)
        (self.files / name).chmod(self._mode)
        os.chown(self.files / name, self._owner, self._owner)
        began = time.monotonic()
        self.sql("INSERT INTO orders VALUES (%s, %s)", name, content)
        self.commit_s.append(time.monotonic() - began)
        self.confirmed[name] = content

    @contextmanager
    def uploading(self, pause_s: float = 0.2, then: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Order during the block. At its end, call ``then`` while the orders go on, and wait for the last one."""
        stop = threading.Event()

        def work() -> None:
            with suppress(psycopg.OperationalError):
                while not stop.is_set():
                    self.order()
                    delay_thread(pause_s)

        worker = threading.Thread(target=work, daemon=True)
        worker.start()
        try:
            yield
            self.progress()
            then()
        finally:
            stop.set()
        worker.join()

    def progress(self, orders: int = 5) -> None:
        goal = len(self.confirmed) + orders
        for _ in Polls("confirmed commits"):
            if len(self.confirmed) >= goal:
                return

    def compare(self, rows: Mapping[str, str], read: Callable[[str], str | None]) -> None:
        """Require each confirmed order in ``rows``, and its content from ``read``, which gets the file's name."""
        for name, content in self.confirmed.items():
            check_invariant(rows.get(name) == content, f"the row {name} is lost")
            check_invariant(read(name) == content, f"the file {name} is damaged")
