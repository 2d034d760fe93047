"""Reads a feed for the desk: runs the two queries in one read-only transaction, and packs their rows.

The queries are those of the settings, of the application's preset, or of our own CRM.

The feed is complete before any of it is sent, so a query that fails halfway removes nothing. A failure of the orders
still gives a feed, because it must not hold back a customer's opt-out. Only the compressed form stays in memory.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from typing import Any, Final

import psycopg
from psycopg import pq
from psycopg.rows import dict_row

from threefold.features.desk_feed import rows
from threefold.features.desk_feed.rows import InvalidRowError, Record, UnreadableFlagError, wrong_query
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.output.sql_text import identifier
from threefold.kernel.output.words import first_line, size
from threefold.kernel.protocols.desk_protocol import LEFT_OUT, MAX_FEED_BYTES, MAX_ROWS, ORDERS_INCOMPLETE
from threefold.postgres import server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.postgres.text_loader import with_text
from threefold.protect.applications.known_applications import Preset, PresetQuery
from threefold.protect.applications.recognition import application_in

SESSION: Final = "desk feed by threefold"  # a name that begins with ours would wake an idle leader
_EXAMPLE: Final = 'customers = "SELECT id, name, email, phone FROM customers"'
_SCHEMAS: Final = """
SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND relname = ANY(%s) GROUP BY 1 HAVING count(*) = %s ORDER BY 1
"""
_IS_READABLE: Final = """
SELECT has_column_privilege(c.oid, attnum, 'SELECT') AS is_readable
FROM pg_attribute JOIN pg_class c ON c.oid = attrelid JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = %s AND relname = %s AND attname = %s
"""
_MONEY_OID: Final = 790

_Connection = psycopg.AsyncConnection[dict[str, Any]]

_CONNECT_TIMEOUT_S: Final = 10
_BATCH: Final = 2000
_EXAMPLES: Final = 5
# With row_security off, a policy that would hide customers is an error instead.
_RESTRICTIONS: Final = """
SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET LOCAL row_security = off; SET LOCAL DateStyle = ISO;
SET LOCAL statement_timeout = '5min'; SET LOCAL lock_timeout = '10s'; SET LOCAL cursor_tuple_fraction = 1"""


@dataclass(frozen=True, slots=True)
class Queries:
    """The queries of a feed. ``orders`` is "" if there is none. ``origin`` says where ``customers`` comes from.

    ``unread`` names a preset's optional columns that the queries leave out because the role may not read them.
    """

    database: str
    origin: str
    customers: str
    orders: str
    unread: tuple[str, ...] = ()


async def choose_queries(
    dsn: str,
    database: str,
    customers: str | None,
    orders: str | None,
    of_crm: Callable[[], Preset] | None,
    *,
    may_grant: bool = False,
) -> Queries:
    """Complete the queries of the settings with those of the database's application.

    ``of_crm`` loads the preset of the included CRM, if that is installed. With ``may_grant``, the caller gives the role
    the rights that the queries need. Raises BadInput, Unavailable.
    """
    unread: tuple[str, ...] = ()
    async with read_only_session(dsn, dbname=database, application_name=SESSION) as sql:
        application = await application_in(sql, database)
        preset = application.preset if application else None
        if preset is None and of_crm is not None:
            preset = of_crm()
        origin = "the settings"
        if preset and not customers:
            origin = f"the preset for {preset.name}"
            customers, unread = await _first_that_fits(sql, preset.customers, may_grant=may_grant)
        if preset and orders is None:
            orders, _ = await _first_that_fits(sql, preset.orders, may_grant=may_grant)
    if not customers:
        raise BadInput(
            f"no preset has a query for the customers in the database {database}",
            hint="add your own to the settings, as docs/reference/desk.md describes:\n"
            f'  [desk]\n  database = "{database}"\n  {_EXAMPLE}',
        )
    return Queries(database, origin, customers, (orders or "").strip(), unread)


async def _first_that_fits(
    sql: SqlLink, candidates: Sequence[PresetQuery], *, may_grant: bool
) -> tuple[str, tuple[str, ...]]:
    """Return the first query whose tables exist, or "", and its unread columns. Raises BadInput."""
    for each in candidates:
        schemas = [row["nspname"] for row in await sql.rows(_SCHEMAS, list(each.tables), len(each.tables))]
        if "public" in schemas:
            schemas = ["public"]
        if len(schemas) > 1:  # such as the workspaces of several companies
            raise BadInput(
                f"several schemas have the application's tables: {', '.join(schemas[:5])}",
                hint="set customers and orders in [desk] for one of them: docs/reference/desk.md",
            )
        if schemas:
            return await _for_schema(sql, each, schemas[0], may_grant=may_grant)
    return "", ()


async def _for_schema(
    sql: SqlLink, chosen: PresetQuery, schema: str, *, may_grant: bool
) -> tuple[str, tuple[str, ...]]:
    """Fill in a query's schema, and put NULL for each optional column that is missing or that the role may not read."""
    query = chosen.query.replace("{schema}", identifier(schema))
    unread = []
    for reference, table in chosen.optional_columns.items():
        column = reference.partition(".")[2].strip('"')
        found = await sql.rows(_IS_READABLE, schema, table, column)
        if found and (may_grant or found[0]["is_readable"]):
            continue
        query = query.replace(reference, "NULL")
        if found:
            unread.append(f"{table}.{column}")
    return query, tuple(unread)


class Feed:
    """The records of one feed as compressed lines of JSON, with the figures and examples for a preview."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(
            ("customers", "without_email", "blocked", "erased", "orders", "without_date", "orders_left_out"), 0
        )
        self.counts |= {"invalid_customers": 0, "invalid_orders": 0}  # the latter are among orders_left_out
        self.invalid: list[Record] = []  # the first of each query, with the reason
        self.has_opt_out_in_invalid_row = False
        self.orders_failure: ThreefoldError | None = None
        self._flag_failure: ThreefoldError | None = None
        self.cents: Counter[str] = Counter()  # of the orders, by currency
        self.examples: dict[str, list[Record]] = {"customers": [], "orders": []}
        self._hash = hashlib.sha256()
        self._compressor = zlib.compressobj()
        self._body = bytearray()

    @property
    def digest(self) -> str:
        """Return the hash by which the desk recognises a feed that it has already."""
        return self._hash.hexdigest()

    @property
    def failure(self) -> ThreefoldError | None:
        """Return why a person has to look at this feed, although it can be sent."""
        return self._flag_failure or self.orders_failure

    def body(self) -> bytes:
        """Return the records as they are sent. Raises BadInput if the desk would refuse their size."""
        body = bytes(self._body) + self._compressor.copy().flush()
        if len(body) > MAX_FEED_BYTES:
            raise BadInput(f"the feed is larger than {size(MAX_FEED_BYTES)}", hint="limit the queries with WHERE")
        return body

    def add_customer(self, record: Record) -> None:
        self._add("customers", record)
        if "erased" in record:
            self.counts["erased"] += 1
            return
        self.counts["customers"] += 1
        self.counts["without_email"] += "email" not in record
        self.counts["blocked"] += "blocked" in record

    def add_order(self, record: Record | None) -> None:
        if record is None:
            self.counts["orders_left_out"] += 1
            return
        self._add("orders", record)
        self.counts["orders"] += 1
        self.counts["without_date"] += record["date"] is None
        self.cents[record["currency"]] += record["cents"]

    def add_invalid(self, query: str, mark: Record, error: InvalidRowError) -> None:
        self._add(LEFT_OUT, mark)
        self.counts[f"invalid_{query}"] += 1
        self.counts["orders_left_out"] += query == "orders"
        self.has_opt_out_in_invalid_row |= "blocked" in mark or "erased" in mark
        if self.counts[f"invalid_{query}"] <= _EXAMPLES:
            self.invalid.append({"query": query, "id": mark.get("id"), "reason": str(error)})
        if isinstance(error, UnreadableFlagError) and self._flag_failure is None:
            problem = f"may hide an opt-out of the customer {mark['id']!r}: {error}"
            self._flag_failure = wrong_query(query, problem, "correct that value, or the query in [desk]")

    def add_orders_failure(self, failure: ThreefoldError) -> None:
        self._add(ORDERS_INCOMPLETE, {})
        self.orders_failure = failure

    def _add(self, kind: str, record: Record) -> None:
        text = json.dumps({"of": kind, **record}, ensure_ascii=False, separators=(",", ":"))
        line = f"{text}\n".encode(errors="replace")
        self._hash.update(line)
        self._body += self._compressor.compress(line)
        if kind in self.examples and len(self.examples[kind]) < _EXAMPLES:
            self.examples[kind].append(record)


async def read_feed(dsn: str, queries: Queries, today: date) -> Feed:
    """Run the queries on the primary of ``dsn``. Raises BadInput or Unavailable if the customers cannot be read."""
    feed = Feed()
    async with await _connect(dsn, queries.database) as connection:
        await _read_into(feed, connection, "customers", queries.customers, today)
        try:
            if queries.orders:
                await _read_into(feed, connection, "orders", queries.orders, today)
        except ThreefoldError as error:
            feed.add_orders_failure(error)
        with suppress(psycopg.OperationalError):  # the orders have failed because the session has ended
            await connection.rollback()

    if feed.counts["customers"] or feed.counts["erased"] or feed.has_opt_out_in_invalid_row:
        return feed
    if feed.counts["invalid_customers"]:
        raise wrong_query("customers", f"returns no valid row: {feed.invalid[0]['reason']}")
    hint = "an empty feed is not sent; check `database` and `customers` in [desk]"
    raise wrong_query("customers", f"returns no row in the database {queries.database}", hint)


async def _read_into(feed: Feed, connection: _Connection, name: str, query: str, today: date) -> None:
    async for row in _rows_of(connection, name, query):
        try:
            if name == "customers":
                feed.add_customer(rows.customer_of(row))
            else:
                feed.add_order(rows.order_of(row, today))
        except InvalidRowError as error:
            feed.add_invalid(name, rows.mark_for(name, row), error)


async def check_query(dsn: str, database: str, name: str, query: str) -> None:
    """Check a query's syntax and columns before the role gets the rights for it. Raises BadInput, Unavailable."""
    async with await _connect(dsn, database) as connection:
        try:
            _statement(connection, name, query)
        except psycopg.errors.InsufficientPrivilege:  # the role may not even look into the schema
            return
        except psycopg.Error as error:
            raise _failure(name, error) from None


async def _connect(dsn: str, database: str) -> _Connection:
    """Open a session and begin its read-only transaction."""
    primary = await primary_dsn(dsn, timeout_s=_CONNECT_TIMEOUT_S)
    timeout = str(_CONNECT_TIMEOUT_S)
    conninfo = checked_conninfo(primary, dbname=database, application_name=SESSION, connect_timeout=timeout)
    try:
        connection = with_text(await _Connection.connect(conninfo, row_factory=dict_row))
        await connection.execute(_RESTRICTIONS)
        if connection.info.parameter_status("server_encoding") != "SQL_ASCII":  # that one converts nothing
            await connection.execute("SET LOCAL client_encoding = UTF8")
    except psycopg.Error as error:
        raise server_errors.of_connection(error) from None
    return connection


async def _rows_of(connection: _Connection, name: str, query: str) -> AsyncIterator[dict[str, Any]]:
    """Yield the rows of a query by their ids, so that the same rows give the same digest."""
    count = 0
    try:
        statement = _statement(connection, name, query)
        # The cursor of psycopg cannot send a query with other letters than ASCII's to a database in SQL_ASCII.
        await connection.execute(f"DECLARE {name} NO SCROLL CURSOR FOR {statement}".encode(), binary=True)
        while batch := await (await connection.execute(f"FETCH {_BATCH} FROM {name}", prepare=False)).fetchall():
            count += len(batch)
            if count > MAX_ROWS:
                raise wrong_query(name, f"returns more than {MAX_ROWS:,} rows", "limit it with WHERE")
            for row in batch:
                yield row
    except psycopg.Error as error:
        raise _failure(name, error) from None


def _statement(connection: _Connection, name: str, query: str) -> str:
    """Check the columns of a query, and return the statement that converts and sorts its rows."""
    source = f"(\n{query.strip().rstrip('; ')}\n) q"
    # The server only parses this, so the role needs no right to the tables yet. It accepts only one statement.
    parsed = connection.pgconn.prepare(b"", f"SELECT * FROM {source}".encode())  # noqa: S608
    if parsed.status != pq.ExecStatus.COMMAND_OK:
        raise psycopg.errors.error_from_result(parsed)
    described = connection.pgconn.describe_prepared(b"")
    columns = [(described.fname(number) or b"").decode(errors="replace") for number in range(described.nfields)]
    rows.check_columns(name, columns)

    # All values come as text, because a cast would fail the query for one bad row. The text of money has a symbol.
    selected = []
    for number, column in enumerate(columns):
        cast = "numeric::text" if described.ftype(number) == _MONEY_OID else "text"
        selected.append(f"q.{column}::{cast} AS {column}")
    key = 'q.id::text COLLATE "C"'
    selected.append(f"count(*) OVER (PARTITION BY {key}) > 1 AS {rows.SHARES_ID}")
    return f"SELECT {', '.join(selected)} FROM {source} ORDER BY {key}"  # noqa: S608 - the user's own query


def _failure(name: str, error: psycopg.Error) -> ThreefoldError:
    reason = error.diag.message_primary or first_line(error)
    if isinstance(error, psycopg.OperationalError):
        return Unavailable(f"the query `{name}` was interrupted: {reason}", hint="try again")
    hint = error.diag.message_hint or "it must be one SELECT that only reads: docs/reference/desk.md"
    if "row-level security" in reason:
        hint = "query a view of the table's owner, or give Threefold's role BYPASSRLS"
    elif isinstance(error, psycopg.errors.InsufficientPrivilege):
        hint = "add --admin postgres to `threefold desk feed` or `connect`: Threefold may then read these columns"
    return wrong_query(name, f"fails: {reason}", hint)
