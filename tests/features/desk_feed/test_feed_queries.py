"""The site reads customers as applications keep them, and says what is wrong with a query."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from datetime import date

import pytest
import pytest_asyncio

from tests.support.postgres.cluster import Cluster, cluster
from threefold.features.desk_feed.feed_queries import Feed, Queries, check_query, choose_queries, read_feed
from threefold.kernel.errors import BadInput

pytestmark = pytest.mark.asyncio(loop_scope="module")
PEOPLE = "SELECT id, name, email FROM people"
ORDER = "SELECT 1 AS id, {} AS amount, {} AS currency, {} AS date"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pg() -> AsyncIterator[Cluster]:
    async with cluster(18, all_databases=True) as made:
        await made.sql("""CREATE TABLE people AS SELECT id, 'Ida' AS name, '' AS email FROM generate_series(1, 3) id;
            CREATE FUNCTION wipe() RETURNS text LANGUAGE sql AS 'DELETE FROM people RETURNING name'""")
        yield made


async def read(pg: Cluster, customers: str = PEOPLE, orders: str = "") -> Feed:
    return await read_feed(pg.dsn(), Queries("postgres", "", customers, orders), date(2027, 1, 1))


@pytest.mark.parametrize(
    ("customers", "message"),
    [
        ("SELECT id, name FROM people", "`customers` lacks the column email"),
        ("SELECT *, true AS bloked FROM people", "unknown column bloked"),
        ("SELECT *, name FROM people", "column name twice"),
        ("SELECT *, 'maybe' AS blocked FROM people", "no valid row: blocked is 'maybe'"),
        ("SELECT * FROM persons", '"persons" does not exist'),
        ("SELECT 1 AS id, name, email FROM people", "no valid row: another row has the same id"),
        ("SELECT NULL AS id, name, email FROM people", "no valid row: the id is empty"),
        (f"{PEOPLE} WHERE false", "returns no row"),
        ("SELECT 6 / (3 - id) AS id, name, email FROM people", "division by zero"),
        ("SELECT id, wipe() AS name, email FROM people", "read-only"),
        (f"{PEOPLE}) q; COMMIT; DELETE FROM people; SELECT * FROM ({PEOPLE}", "multiple commands"),
    ],
)
async def test_a_wrong_query_is_explained(pg: Cluster, customers: str, message: str) -> None:
    with pytest.raises(BadInput, match=re.escape(message)):
        await read(pg, customers)
    assert await pg.sql("SELECT count(*) FROM people") == [(3,)]


@pytest.mark.parametrize(
    ("amount", "currency", "day", "reason"),
    [
        ("'1,5'", "'EUR'", "now()", "the amount is '1,5'"),
        ("'-Infinity'::float8", "'EUR'", "now()", "the amount is '-Infinity'"),
        ("1e13", "'EUR'", "now()", "the amount is '10000000000000'"),
        ("1", "'$'", "NULL", "the currency is '$'"),
        ("1::money", "NULL", "NULL", "the currency is ''"),
        ("1", "'EUR'", "'03/04/2026'", "the date is '03/04/2026'"),
        ("1", "'EUR'", "'2026-02-30'", "the date is '2026-02-30'"),
    ],
)
async def test_an_invalid_order_is_counted(pg: Cluster, amount: str, currency: str, day: str, reason: str) -> None:
    found = await read(pg, PEOPLE, ORDER.format(amount, currency, day))
    assert [found.counts[name] for name in ("customers", "orders", "invalid_orders")] == [3, 0, 1]
    assert reason in found.invalid[0]["reason"]


@pytest.mark.parametrize(
    ("orders", "message"),
    [
        ("SELECT 1 AS id", "lacks the column amount"),
        (ORDER.format("1 / 0", "'EUR'", "NULL"), "division by zero"),
        (ORDER.format("pg_terminate_backend(pg_backend_pid())", "'EUR'", "NULL"), "was interrupted"),
    ],
)
async def test_a_failure_of_the_orders_still_gives_the_customers(pg: Cluster, orders: str, message: str) -> None:
    found = await read(pg, PEOPLE, orders)
    assert found.counts["customers"] == 3
    assert message in str(found.failure)


async def test_a_flag_that_may_be_an_opt_out_is_a_failure_of_a_feed_with_all_other_rows(pg: Cluster) -> None:
    rows = "VALUES (1, 'Ida', NULL, NULL), (2, 'Odd', NULL, date '2026-04-03')"
    found = await read(pg, f"SELECT * FROM ({rows}) c (id, name, email, blocked)", "")
    assert [found.counts[name] for name in ("customers", "invalid_customers")] == [1, 1]
    assert "may hide an opt-out of the customer '2': blocked is '2026-04-03'" in str(found.failure)


@pytest.mark.parametrize(
    ("written", "address"),
    [
        (" ida@example.com\u00a0", "ida@example.com"),
        ("Lind, Ida <ida@example.com>", "ida@example.com"),
        ("ida@example.com; odd@example.com", "ida@example.com"),
        ("ida@example.com odd@example.com", "ida@example.com"),
        ("ida@example.com / odd@example.com", "ida@example.com"),
        ("ida@example.com/odd@example.com", "ida@example.com"),
        ("ida@example.com, Odd <odd@example.com>", "ida@example.com"),
        ("former@example.com <mailto:ida@example.com>", "ida@example.com"),
        ("ida@example.com (work)", "ida@example.com"),
        ("ida@example.co m", None),
        ("ida lind@example.com", None),
        ("n/a", None),
    ],
)
async def test_contact_details_are_read_as_meant(pg: Cluster, written: str, address: str | None) -> None:
    query = f"SELECT 1 AS id, E'Ida\\n100%' AS name, '{written}' AS email, 'de_AT' AS language, 1::int2 AS blocked;"
    (found,) = (await read(pg, query)).examples["customers"]
    assert found.pop("email", None) == address
    assert found == {"id": "1", "name": "Ida 100%", "language": "de", "blocked": True}


async def test_only_what_the_day_needs_is_sent(pg: Cluster) -> None:
    orders = """SELECT *, 'EUR' AS currency FROM (VALUES (1, 19.995, timestamp '2026-05-01 10:00'), (2, -5, NULL),
        (3, 9, '2021-01-01'), (4, 1, 'infinity'), (5, 'NaN', NULL)) o (id, amount, date) -- a comment"""
    found = await read(pg, "SELECT *, id = 1 AS erased FROM people", orders)
    assert found.examples["customers"][0] == {"id": "1", "erased": True}
    assert [(each["cents"], each["date"]) for each in found.examples["orders"]] == [(2000, "2026-05-01"), (100, None)]


async def test_the_order_of_the_rows_is_no_change(pg: Cluster) -> None:
    assert (await read(pg)).digest == (await read(pg, f"{PEOPLE} ORDER BY id DESC")).digest


async def test_an_unknown_application_gets_an_example(pg: Cluster) -> None:
    with pytest.raises(BadInput, match="no preset") as raised:
        await choose_queries(pg.dsn(), "postgres", None, None, None)
    assert "customers = " in raised.value.hint


async def test_a_query_is_checked_before_the_role_has_rights(pg: Cluster) -> None:
    await pg.sql("CREATE ROLE without_rights")
    dsn = f"{pg.dsn()} options='-c role=without_rights'"
    await check_query(dsn, "postgres", "customers", PEOPLE)
    with pytest.raises(BadInput, match="unknown column password"):
        await check_query(dsn, "postgres", "customers", "SELECT *, name AS password FROM people")


@pytest.mark.parametrize("encoding", ["latin1", "sql_ascii"])
async def test_a_query_means_the_same_in_another_encoding(pg: Cluster, encoding: str) -> None:
    await pg.sql(f"CREATE DATABASE {encoding} ENCODING {encoding} LOCALE 'C' LOCALE_PROVIDER libc TEMPLATE template0")
    queries = Queries(encoding, "", "SELECT 1 AS id, 'Jörg' AS name, '' AS email", "")
    assert (await read_feed(pg.dsn(), queries, date(2027, 1, 1))).examples["customers"] == [{"id": "1", "name": "Jörg"}]
