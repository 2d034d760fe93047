"""Runs a set's reference query, and compares the files that it names with a folder.

The query runs as a cursor in a read-only transaction, so it changes nothing and its rows need no memory. Links are
followed only within the set, and where `follow` names them: a file outside it is in no store, even if this
machine has it.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import stat
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.rows import tuple_row

from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.output.words import first_line, plural
from threefold.protect.applications.database_pattern import in_set
from threefold.protect.files.rows.lacking_files import Lacking
from threefold.storage.files.file_version import shown

Connection = psycopg.AsyncConnection[Any]

_DIGEST_BYTES: Final = {"sha256": 32, "sha1": 20, "md5": 16}  # the first one that a row has is used
_ALGORITHMS: Final = tuple(_DIGEST_BYTES)
_COLUMNS_HINT: Final = "return `path`, and optionally `size` and one of `md5`, `sha1`, `sha256`; name columns with AS"
_ROW_SECURITY_HINT: Final = "row security would hide rows from this role; to let it read all: ALTER ROLE ... BYPASSRLS"
_BYTEA: Final = 17
_BATCH_ROWS: Final = 1000
_MAX_LINKS: Final = 40
_MAX_EXAMPLES: Final = 5
# Gives a superuser's session the search_path of the database's owner, for which the query is written.
OWNERS_SEARCH_PATH: Final = """\
SELECT set_config('search_path', replace(coalesce((
    SELECT substr(line, 13) FROM pg_db_role_setting, unnest(setconfig) line
    WHERE starts_with(line, 'search_path=') AND setrole IN (0, datdba) AND setdatabase IN (0, d.oid)
    ORDER BY setrole = 0, setdatabase = 0 LIMIT 1), (
    SELECT setting FROM pg_file_settings WHERE name = 'search_path' AND applied), '"$user", public'),
    '"$user"', datdba::regrole::text), false)
FROM pg_database d WHERE datname = current_database()"""


class Reference(NamedTuple):
    """One row of the reference query: the path of a file, and optionally its size and its checksum.

    ``checksum`` is as the row has it, in hex, base64 or bytes. It is b"" if the row has none.
    """

    path: bytes
    size: int | None = None
    algorithm: str = ""
    checksum: bytes = b""

    def below(self, prefix: bytes) -> Reference:
        """Return this row with its path in the folder that its database has in the set."""
        return self._replace(path=in_set(prefix, self.path))

    @property
    def digest(self) -> bytes | None:
        """Return the row's checksum as raw bytes, or None if it is absent or invalid."""
        length, text = _DIGEST_BYTES.get(self.algorithm), self.checksum.strip().removeprefix(b"\\x")
        if len(self.checksum) == length:
            return self.checksum
        with suppress(ValueError):
            if len(digest := bytes.fromhex(text.decode())) == length:
                return digest
        with suppress(ValueError):
            padded = text.rstrip(b"=") + b"=" * (-len(text.rstrip(b"=")) % 4)
            if len(digest := base64.b64decode(padded, b"-_", validate=True)) == length:
                return digest
        return None


class QueryName(NamedTuple):
    """How an error names a query, and its hint if the query is wrong."""

    what: str
    hint: str

    @classmethod
    def of_set(cls, name: str) -> QueryName:
        """Return the name and the hint for errors of the query `references` of the set ``name``."""
        hint = "correct `references` or `database` in [[files]]: it is one SELECT, which you can try with psql"
        return cls(f"the query `references` of {name}", hint)


class ReferenceFault(StrEnum):
    """Why a file does not match its row. The values are for people."""

    MISSING = "missing"
    SIZE = "with another size"
    CHECKSUM = "with another checksum"
    OUTSIDE = "outside the set"
    INVALID = "with an invalid checksum in the row"
    UNREADABLE = "not readable"


@dataclass(frozen=True, slots=True)
class ReferencedFolder:
    """The folder of a set, in which the files that rows refer to are looked up.

    ``original`` is where the application has the files, if that is elsewhere. ``follow`` is the set's setting: these
    links count as folders or files of the set. ``lacking`` has the uploads that never returned.
    """

    root: Path
    original: str = ""
    follow: tuple[str, ...] = ()
    lacking: Lacking = ()

    def resolve(self, path: bytes) -> bytes | None:
        """Resolve a row's path to the path in the set, without links, `.` and `..`.

        Returns None if the path leads out of the set. Raises OSError.
        """
        done: list[bytes] = []
        rest = self._parts(path)
        links = 0
        while rest:
            name = rest.pop(0)
            if name == b"..":
                if not done or self.follows(b"/".join(done)):
                    return None
                done.pop()
            elif (target := self.link_at(b"/".join([*done, name]))) is None:
                done.append(name)
            else:
                links += 1
                if (parts := self._parts(target)) is None or links > _MAX_LINKS:
                    return None
                done, rest = [] if target.startswith(b"/") else done, parts + rest
        return None if rest is None else b"/".join(done)

    def link_at(self, path: bytes) -> bytes | None:
        """Return the target of the link at this path of the set, or None if no link is stored there. Raises OSError."""
        full = os.fsencode(self.root) + b"/" + path
        if not os.path.islink(full) or self.follows(path):  # noqa: PTH114
            return None
        return os.readlink(full)  # noqa: PTH115

    def follows(self, path: bytes) -> bool:
        """Decide whether the path is a link that is stored as its target, because the setting `follow` names it.

        A link whose target overlaps the set stays a link.
        """
        if (name := os.fsdecode(path)) not in self.follow:
            return False
        root, target = Path(os.path.realpath(self.root)), Path(os.path.realpath(self.root / name))
        return not (target.is_relative_to(root) or root.is_relative_to(target))

    def _parts(self, path: bytes) -> list[bytes] | None:
        """Split a path into its names from the set's root on, or return None if it is an absolute path elsewhere.

        An absolute path counts only below the set's original path.
        """
        parts, home = (_split(each) for each in (path, os.fsencode(self.original or self.root)))
        if not path.startswith(b"/"):
            return parts
        return parts[len(home) :] if parts[: len(home)] == home else None

    def examine(self, reference: Reference, *, checksums: bool = True) -> ReferenceFault | None:
        """Compare a row with its file, and return the fault, or None if the file is as the row says.

        Without ``checksums``, the file's content is not read.
        """
        if b"\0" in reference.path:
            return ReferenceFault.OUTSIDE
        try:
            if (inside := self.resolve(reference.path)) is None:
                return ReferenceFault.OUTSIDE
            return _compare(self.root / os.fsdecode(inside), reference, checksums)
        except (FileNotFoundError, NotADirectoryError):
            return ReferenceFault.MISSING
        except OSError:
            return ReferenceFault.UNREADABLE


def _split(path: bytes) -> list[bytes]:
    """Split a path into its names, without the empty ones and `.`."""
    return [name for name in path.split(b"/") if name not in {b"", b"."}]


def _compare(path: Path, reference: Reference, checksums: bool) -> ReferenceFault | None:
    """Compare the file at ``path`` with a row's size and checksum, and return the fault, if any. Raises OSError."""
    found = path.stat()
    if not stat.S_ISREG(found.st_mode):
        return ReferenceFault.MISSING
    if reference.size not in {None, found.st_size}:
        return ReferenceFault.SIZE
    if not reference.checksum:
        return None
    if (digest := reference.digest) is None:
        return ReferenceFault.INVALID
    if not checksums:
        return None
    with path.open("rb") as file:
        own = hashlib.file_digest(file, lambda: hashlib.new(reference.algorithm, usedforsecurity=False))
    return None if own.digest() == digest else ReferenceFault.CHECKSUM


@dataclass
class Findings:
    """The result of comparing the rows of a reference query with their files.

    ``references`` counts the rows with a path. ``sizes`` and ``checksums`` count those whose file had the stated one.
    ``first`` has the first paths with a fault. A file's name can identify a customer, so only `summary` may be stored.

    ``unsaved`` counts the rows of uploads that never returned, which are no fault.
    """

    references: int = 0
    sizes: int = 0
    checksums: int = 0
    faults: Counter[ReferenceFault] = field(default_factory=Counter)
    first: list[tuple[bytes, ReferenceFault]] = field(default_factory=list)
    unsaved: int = 0

    def add(
        self, reference: Reference, fault: ReferenceFault | None, *, checksums: bool, is_unsaved: bool = False
    ) -> None:
        """Count one row with the ``fault`` of its file, or None. ``checksums`` says whether checksums were compared.

        ``is_unsaved`` says that the upload of this file had never returned at a recovery.
        """
        self.references += 1
        if fault is None:
            self.sizes += reference.size is not None
            self.checksums += checksums and bool(reference.checksum)
            return
        if is_unsaved and fault in {ReferenceFault.MISSING, ReferenceFault.SIZE}:
            self.unsaved += 1
            return
        self.faults[fault] += 1
        if len(self.first) < _MAX_EXAMPLES and (reference.path, fault) not in self.first:
            self.first.append((reference.path, fault))

    def include(self, other: Findings) -> None:
        """Add the findings of another database."""
        self.references += other.references
        self.sizes += other.sizes
        self.checksums += other.checksums
        self.faults += other.faults
        self.unsaved += other.unsaved
        self.first = [*self.first, *other.first][:_MAX_EXAMPLES]

    @property
    def summary(self) -> str:
        """Return the counts as a sentence that names no file."""
        total = f"rows refer to {plural(self.references, 'file')}"
        if self.faults:
            return f"{total}: {', '.join(f'{number:,} {fault}' for fault, number in self.faults.most_common())}"
        if not self.references:
            return "no row refers to a file"
        present = "all are present"
        if self.unsaved:
            present = (
                f"{plural(self.unsaved, 'upload')} had never returned or wrote no file, and the others are present"
            )
        return f"{total}; {present}, {self.sizes:,} compared by size and {self.checksums:,} by checksum"

    @property
    def examples(self) -> list[str]:
        """Return the first faulty paths with their faults, for the operator only."""
        return [f"{shown(path)} ({fault})" for path, fault in self.first]


async def check_references(
    connection: Connection,
    name: str,
    query: str,
    folder: ReferencedFolder,
    *,
    checksums: bool = True,
    limit: int | None = None,
    advance: Callable[[int], None] = lambda _: None,
    prefix: bytes = b"",
) -> Findings:
    """Run the reference query of the set ``name``, and compare up to ``limit`` of its rows with their files.

    ``advance`` gets the number of rows after each batch. ``prefix`` is the database's folder in the set.
    Raises BadInput for a wrong query, and Unavailable.
    """
    findings = Findings()

    def examine(batch: list[Reference]) -> list[ReferenceFault | None]:
        """Return the fault of each row's file in a batch, or None where it matches. Blocks."""
        return [folder.examine(each, checksums=checksums) for each in batch]

    async with read_only(connection, name):
        rows = f"{await normalised(connection, name, query)} LIMIT {'ALL' if limit is None else limit}"
        async for read in batches(connection, rows):
            batch = [each.below(prefix) for each in read]
            for reference, fault in zip(batch, await asyncio.to_thread(examine, batch), strict=True):
                is_unsaved = fault is not None and shown(reference.path) in folder.lacking
                findings.add(reference, fault, checksums=checksums, is_unsaved=is_unsaved)
            advance(len(batch))
    return findings


@asynccontextmanager
async def read_only(connection: Connection, name: str | QueryName) -> AsyncIterator[None]:
    """Open a read-only transaction or savepoint for a query, in which row security fails instead of hiding rows.

    ``name`` is that of a set, for its `references`, or describes another query. An error of the query is raised as
    BadInput or Unavailable with that name.
    """
    with query_errors(name):
        async with connection.transaction():
            await connection.execute("SET LOCAL transaction_read_only = on; SET LOCAL row_security = off")
            yield


async def normalised(connection: Connection, name: str, query: str) -> str:
    """Wrap a reference query so that it has the four columns that `batches` reads, and no row without a path.

    It asks the server for the query's columns, and raises BadInput if they are wrong.
    """
    # A binary result needs the extended protocol, which accepts only one statement.
    columns = (await connection.execute(without_rows(query), binary=True)).description or []
    return with_columns(connection, name, query, [(each.name, each.type_code) for each in columns])


def without_rows(query: str) -> str:
    """Return a query that has the columns of a reference query, and no rows."""
    return f"SELECT * FROM {_as_source(query)} LIMIT 0"  # noqa: S608


def _as_source(query: str) -> str:
    return f"(\n{query.strip().rstrip('; ')}\n) q"


def with_columns(connection: Connection, name: str, query: str, columns: Sequence[tuple[str, int]]) -> str:
    """Return the `normalised` form of a query whose columns have these names and OIDs of types. Raises BadInput."""
    source, types = _as_source(query), dict(columns)
    if problem := _column_problem([column for column, _ in columns]):
        raise BadInput(f"invalid `references` of {name}: {problem}", hint=_COLUMNS_HINT)
    encoding = "SQL_ASCII" if connection.info.parameter_status("server_encoding") == "SQL_ASCII" else "UTF8"
    path, *sums = (_as_bytes(each, types, encoding) for each in ("path", *_ALGORITHMS))
    algorithm = " ".join(f"WHEN {each} IS NOT NULL THEN {number}" for number, each in enumerate(sums))
    size = "q.size" if "size" in types else "NULL"
    return (
        f"SELECT {path} AS path, {size}::bigint AS size, CASE {algorithm} END AS algorithm, "  # noqa: S608
        f"coalesce({', '.join(sums)}) AS checksum FROM {source} WHERE {path} IS NOT NULL"
    )


def _column_problem(names: list[str]) -> str:
    """Say what is wrong with the names of a reference query's columns, or return "" if they are valid."""
    if "path" not in names:
        return "it returns no column `path`"
    if unknown := [each for each in names if each not in {"path", "size", *_ALGORITHMS}]:
        return f"it returns the unknown column `{unknown[0]}`"
    return "it returns a column twice" if len(set(names)) < len(names) else ""


def _as_bytes(column: str, types: Mapping[str, int], encoding: str) -> str:
    """Return the SQL that gives a column of the reference query as bytea. An empty or absent one gives NULL."""
    if column not in types:
        return "NULL::bytea"
    value = f"q.{column}" if types[column] == _BYTEA else f"pg_catalog.convert_to(q.{column}::text, '{encoding}')"
    return f"nullif({value}, ''::bytea)"


async def batches(connection: Connection, rows: str) -> AsyncIterator[list[Reference]]:
    """Yield the rows of a `normalised` query in batches, through a cursor. Call it only within `read_only`."""
    cursor = connection.cursor(binary=True, row_factory=tuple_row)
    await cursor.execute(f"DECLARE threefold_references NO SCROLL CURSOR FOR {rows}", prepare=False)
    fetch = f"FETCH {_BATCH_ROWS} FROM threefold_references"
    while found := await (await cursor.execute(fetch, prepare=False)).fetchall():
        yield [
            Reference(path, size, "" if number is None else _ALGORITHMS[number], checksum or b"")
            for path, size, number, checksum in found
        ]
    await cursor.execute("CLOSE threefold_references", prepare=False)


def is_row_security(error: psycopg.Error) -> bool:
    """Decide whether a query was denied by row security, and not for a missing right.

    Both have the SQLSTATE 42501, and the message may be translated.
    """
    return error.diag.source_function == "check_enable_rls"


@contextmanager
def query_errors(name: str | QueryName) -> Iterator[None]:
    """Turn psycopg's errors into Unavailable or BadInput, with the query's name and a hint.

    Only errors about the statement or the connection are quoted, because the others can contain a value of a row.
    """
    try:
        yield
    except psycopg.Error as error:
        name = QueryName.of_set(name) if isinstance(name, str) else name
        what, text = name.what, error.diag.message_primary or first_line(error)
        if isinstance(error, psycopg.OperationalError):
            raise Unavailable(f"{what} did not finish: {text}", hint="try again") from error
        if isinstance(error, psycopg.errors.InsufficientPrivilege):
            hint = _ROW_SECURITY_HINT if is_row_security(error) else "GRANT SELECT on its tables to this role"
            raise BadInput(f"{what} is denied: {text}", hint=hint) from error
        if (error.sqlstate or "")[:2] not in {"0A", "25", "3F", "42"}:
            text = f"{type(error).__name__} in a row"
        raise BadInput(f"{what} failed: {text}", hint=name.hint) from error
