"""The application of a site. It writes a document's file before the commit, and deletes it afterwards."""

from __future__ import annotations

import random
import select
import time
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psycopg

from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.postgres.other_locale import LOGINS
from tests.support.waiting import HANG_S, Failed, Polls
from tests.system.life.history import Content, History, Point
from tests.system.life.machine import Machine

LARGE = "large-"  # the file of a document whose name begins so is stored in a pack
MEDIUM = "medium-"
VIDEO = "video-"
_NOISE_BYTES = {VIDEO: 70_000_000, LARGE: 3_000_000, MEDIUM: 100_000}
_OWNER = "shop_owner"
_SCHEMA = f"""
CREATE TABLE commits (number int PRIMARY KEY);
CREATE TABLE documents (name text PRIMARY KEY, text text);
CREATE TABLE invoices (number serial PRIMARY KEY);
CREATE TABLE users (login text PRIMARY KEY);
INSERT INTO users {LOGINS} WHERE n <= 300
"""
_MISSED_LOGINS = """
SELECT count(*) FROM (SELECT login || '' AS login FROM users OFFSET 0) a
 WHERE (SELECT 1 FROM users b WHERE b.login = a.login LIMIT 1) IS NULL
"""


@dataclass
class Commit:
    """A commit that was sent. Its client waits for the answer until the machine goes off."""

    number: int
    point: Point
    connection: psycopg.Connection[Any]
    sent: float

    def returns(self, within: float) -> bool:
        """Waits until ``within`` seconds after the commit was sent."""
        while not self.connection.closed:
            link = self.connection.pgconn
            if not select.select([link.socket], [], [], max(0, self.sent + within - time.monotonic()))[0]:
                break
            try:
                link.consume_input()
                if link.is_busy():
                    continue
                self.point.returned = link.get_result().status == psycopg.pq.ExecStatus.COMMAND_OK
            except psycopg.OperationalError:
                pass  # the server was stopped, so the outcome is unknown
            self.connection.close()
        return self.point.returned


def attachment(number: int, size: str) -> str:
    """Returns the name of the file that belongs to a commit under load. ``size`` is `LARGE`, `MEDIUM` or ""."""
    return f"{size}attachment-{number}"


class Application:
    """``unjudged`` has the commits under load that were promised nothing. `read` leaves them out, with their files."""

    def __init__(self, machine: Machine, database: str, unjudged: AbstractSet[int]) -> None:
        self._unjudged = unjudged
        self.database = database
        self.machine = machine
        self.uploads: Path = machine.disk / "uploads"
        self.history = History(machine.name, [])
        self.commits: list[Commit] = []

    def connect(self, database: str = "", user: str = SUPERUSER) -> psycopg.Connection[Any]:
        database = database or self.database
        login = {"user": user, "password": PASSWORD, "dbname": database, "options": "-c enable_seqscan=off"}
        reason = [""]
        for _ in Polls(f"database at {self.machine.name}", output=lambda: reason[0], every=0.5):
            try:
                with self.machine.network():
                    return psycopg.connect(host=self.machine.address, autocommit=True, **login)
            except psycopg.OperationalError as error:
                reason[0] = str(error)
        raise Failed(reason[0])

    def sql(self, *statements: str) -> list[tuple[Any, ...]]:
        """Returns the rows of the last statement."""
        with self.connect() as connection:
            for statement in statements:
                cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def as_owner(self, statement: str, within: float = HANG_S) -> None:
        """Runs a statement about whole databases with a role that is no superuser."""
        with closing(self.connect("postgres", _OWNER)) as connection:
            connection.pgconn.send_query(statement.encode())
            if not Commit(0, Point(Content()), connection, time.monotonic()).returns(within):
                raise Failed(f"{statement} fails, or takes more than {within} s; see the log of postgres")

    def install(self, archived_files: int) -> None:
        if self.database != "postgres":
            with self.connect("postgres") as connection:
                connection.execute(f"CREATE ROLE {_OWNER} LOGIN CREATEDB PASSWORD '{PASSWORD}'")
            self.as_owner(f"CREATE DATABASE {self.database}")
        documents = {f"first-{number}": "first" for number in range(6)}
        self.sql(_SCHEMA, *(f"INSERT INTO documents VALUES {each}" for each in documents.items()))
        files = documents | {f"archive-{number}": f"archived {number}" for number in range(archived_files)}
        self.uploads.mkdir()
        self.history.points.append(Point(Content(rows=documents)))
        self.write_files(files)

    def write_files(self, changes: Mapping[str, str | None]) -> None:
        """Changes files without a commit. None deletes one."""
        for name, text in changes.items():
            if text is None:
                (self.uploads / name).unlink()
            else:
                (self.uploads / name).parent.mkdir(parents=True, exist_ok=True)
                (self.uploads / name).write_bytes(_file_of(name, text))
        content = self.history.content
        self.history.points.append(Point(replace(content, files=_changed(content.files, changes))))

    def move_in(self, folder: str, files: Mapping[str, str]) -> None:
        """Prepares a folder with these files elsewhere, and adds it to the uploads at once, without a commit."""
        prepared = self.machine.disk / folder
        prepared.mkdir()
        for name, text in files.items():
            (prepared / name).write_bytes(_file_of(name, text))
        prepared.rename(self.uploads / folder)
        content = self.history.content
        added = {f"{folder}/{name}": text for name, text in files.items()}
        self.history.points.append(Point(replace(content, files=_changed(content.files, added))))

    def send(self, number: int, name: str, text: str | None) -> Commit:
        """Begins the commit that saves a document, or with None deletes its row."""
        connection = self.connect()
        statements = f"INSERT INTO commits VALUES ({number}); DELETE FROM documents WHERE name = '{name}'"
        if text is not None:
            self.write_files({name: text})
            statements += f"; INSERT INTO documents VALUES ('{name}', '{text}')"
        connection.execute(f"BEGIN; {statements}")
        connection.pgconn.send_query(b"COMMIT")
        content = self.history.content
        point = Point(Content(content.commits | {number}, _changed(content.rows, {name: text}), content.files))
        self.history.points.append(point)
        self.commits.append(Commit(number, point, connection, time.monotonic()))
        return self.commits[-1]

    def write_attachment(self, name: str) -> None:
        """Writes a file for a commit under load. The history gets it only with `note_uploads`."""
        (self.uploads / name).write_bytes(_file_of(name, name))

    def note_uploads(self, names: Mapping[int, str]) -> None:
        """Adds commits under load, each with its file, to the history. They have no order, so they are one point."""
        if names:
            content = self.history.content
            files = {**content.files, **{name: name for name in names.values()}}
            content = Content(content.commits.union(names), content.rows, files)
            self.history.points.append(Point(content, returned=True, promised=True))

    def documents(self) -> list[str]:
        """Lists the documents that a user can open."""
        rows = self.sql("SELECT name FROM documents")
        return sorted(name for (name,) in rows if (self.uploads / name).exists())

    def read(self) -> Content:
        with self.connect() as connection:
            commits = frozenset(number for (number,) in connection.execute("SELECT number FROM commits"))
            rows = dict(connection.execute("SELECT name, text FROM documents").fetchall())
        paths = [*self.uploads.glob("[!.]*"), *self.uploads.glob("[!.]*/**/[!.]*")]
        left_out = {attachment(number, size) for number in self._unjudged for size in ("", *_NOISE_BYTES)}
        paths = [path for path in paths if path.is_file() and path.name not in left_out]
        files = {str(path.relative_to(self.uploads)): _text_of(path) for path in paths}
        return Content(commits - self._unjudged, rows, files)

    def write_invoice(self) -> None:
        """Takes a number from a sequence, which fails if that is behind its table."""
        self.sql("INSERT INTO invoices DEFAULT VALUES")

    def use_unlogged_tables(self) -> None:
        """Inserts a row into each unlogged table, and dumps a database that has one. Raises Failed."""
        for (table,) in self.sql("SELECT relname FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'"):
            login = f"-h 127.0.0.1 -U {SUPERUSER} -d {self.database}"
            self.machine.shell(f"pg_dump {login} >/dev/null; psql {login} -c 'INSERT INTO {table} DEFAULT VALUES'")

    def missed_logins(self) -> int:
        """Counts the users that a lookup through the index does not find."""
        return self.sql(_MISSED_LOGINS)[0][0]

    def disconnect(self) -> None:
        for commit in self.commits:
            commit.returns(0)
            commit.connection.close()


def _file_of(name: str, text: str) -> bytes:
    """Returns the content of a document's file: its text, and in a larger one noise that depends on the text."""
    size = _NOISE_BYTES.get(name[: name.find("-") + 1])
    noise = b"\n" + random.Random(text).randbytes(size) if size else b""
    return text.encode() + noise


def _text_of(path: Path) -> str:
    content = path.read_bytes()
    text = content.partition(b"\n")[0].decode(errors="replace")
    return text if content == _file_of(path.name, text) else f"a corrupt {text:.20}"


def _changed(texts: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    return {name: text for name, text in {**texts, **changes}.items() if text is not None}
