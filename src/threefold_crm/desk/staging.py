"""Loads a feed into the temporary tables ``fed_customers`` and ``fed_orders``, and finds each customer's contact.

An id alone does not identify a person: after a recovery to an earlier moment, an application gives the same ids to new
customers. So a row continues a contact only if it also has its name, its address or its number.
"""

# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator
from typing import Final

from threefold.kernel.errors import BadInput
from threefold_crm.model.record_types import NO_COMPANY
from threefold_crm.request_context import Tx

_PIECE_BYTES: Final = 2**20
_MAX_UNPACKED_BYTES: Final = 2**30
# JSON escapes these two characters, so each line is one value.
_COPY: Final = r"COPY fed_lines FROM STDIN (FORMAT csv, QUOTE E'\x01', DELIMITER E'\x02', ENCODING 'UTF8')"
# The place is a field of the account, so a company has one account for each of its places.
_CUSTOMERS: Final = f"""
    CREATE TEMPORARY TABLE fed_customers ON COMMIT DROP AS
    WITH sent AS MATERIALIZED (
        SELECT id AS source_id, name, coalesce(email, '') AS email, coalesce(phone, '') AS phone,
            coalesce(language, 'en') AS language, coalesce(company, '{NO_COMPANY}') AS company,
            coalesce(city, '') AS city, coalesce(country, '') AS country,
            blocked IS TRUE AS blocked, erased IS TRUE AS erased, crm.desk_hash(id) AS source_hash,
            crm.desk_hash(lower(name)) AS name_hash, crm.desk_hash(lower(email)) AS address_hash,
            crm.desk_hash(phone) AS phone_hash,
            CASE WHEN num_nonnulls(company, city, country) > 0
                THEN crm.desk_hash(jsonb_build_array(company, city, country)::text) END AS account_id
        FROM fed_lines, jsonb_to_record(line) AS r (
            id varchar(200), name varchar(200), email varchar(200), phone varchar(40), language varchar(10),
            company varchar(200), city varchar(200), country varchar(2), blocked boolean, erased boolean)
        WHERE line ->> 'of' = 'customers'
    ), generations AS (
        SELECT source_hash, coalesce(
            max(k.generation) FILTER (WHERE s.erased OR k.name_hash = s.name_hash OR k.address_hash = s.address_hash
                                         OR k.phone_hash = s.phone_hash),
            max(k.generation) + 1) AS generation
        FROM sent s JOIN crm.desk_customers k USING (source_hash) GROUP BY source_hash
    )
    SELECT sent.*, coalesce(generation, 1) AS generation,
        crm.desk_hash(concat('customer ', coalesce(generation, 1), ' ', source_id)) AS contact_id
    FROM sent LEFT JOIN generations USING (source_hash);
    ALTER TABLE fed_customers ADD PRIMARY KEY (contact_id), ALTER source_hash SET NOT NULL;
    ANALYZE fed_customers (contact_id, source_hash, blocked, erased)
"""
_WITHOUT_ERASED: Final = """
    WITH erased AS (SELECT * FROM crm.erasures LEFT JOIN crm.desk_customers USING (contact_id))
    DELETE FROM fed_customers
    WHERE contact_id IN (SELECT contact_id FROM erased) OR source_hash IN (SELECT source_hash FROM erased)
       OR (name_hash, address_hash) IN (SELECT name_hash, address_hash FROM erased WHERE address_hash IS NOT NULL)
       OR (name_hash, phone_hash) IN (SELECT name_hash, phone_hash FROM erased WHERE phone_hash IS NOT NULL)
    RETURNING erased
"""
# Only a new contact or address inherits an opt-out, so that an employee can remove it.
_WITH_OPT_OUTS: Final = """
    WITH refused AS (SELECT k.* FROM crm.desk_customers k JOIN crm.contacts c ON c.id = k.contact_id
                     WHERE c.do_not_contact AND c.do_not_contact_source IS DISTINCT FROM 'erasure')
    UPDATE fed_customers f SET blocked = true WHERE NOT blocked
      AND (source_hash IN (SELECT source_hash FROM refused) OR address_hash IN (SELECT address_hash FROM refused))
      AND NOT EXISTS (SELECT FROM crm.desk_customers k WHERE k.contact_id = f.contact_id AND NOT k.is_gone
                      AND k.address_hash IS NOT DISTINCT FROM f.address_hash)
"""
_ORDERS: Final = """
    CREATE TEMPORARY TABLE fed_orders ON COMMIT DROP AS
    SELECT crm.desk_hash('order ' || r.id) AS id, left('Order ' || r.id, 200) AS name, c.contact_id,
        coalesce(c.account_id, crm.desk_hash('no account')) AS account_id, cents, currency, r.date
    FROM fed_lines
    CROSS JOIN jsonb_to_record(line) AS r (id text, customer_id text, cents int8, currency text, date date)
    LEFT JOIN fed_customers c ON c.source_id = r.customer_id AND NOT c.erased
    WHERE line ->> 'of' = 'orders';
    ANALYZE fed_orders (id)
"""


async def load(tx: Tx, body: bytes, digest: str) -> int:
    """Fill the tables, with the desk's opt-outs. Returns how many customers an erasure keeps out. Raises BadInput."""
    connection = tx.connection
    await connection.execute("CREATE TEMPORARY TABLE fed_lines (line jsonb) ON COMMIT DROP")
    async with connection.cursor().copy(_COPY) as copy:
        for piece in _unpacked(body, digest):
            await copy.write(piece)
    await connection.execute(_CUSTOMERS, prepare=False)
    if not (await connection.execute("SELECT FROM fed_customers LIMIT 1", prepare=False)).rowcount:
        raise BadInput("the feed has no customers")
    left_out = await (await connection.execute(_WITHOUT_ERASED, prepare=False)).fetchall()
    for statement in (_WITH_OPT_OUTS, _ORDERS):
        await connection.execute(statement, prepare=False)
    return sum(not row["erased"] for row in left_out)


def _unpacked(body: bytes, digest: str) -> Iterator[bytes]:
    """Yield the feed's lines in pieces. Raises BadInput unless it is whole: a part would remove the other customers."""
    decompressor, received, size = zlib.decompressobj(), hashlib.sha256(), 0
    try:
        while piece := decompressor.decompress(body, _PIECE_BYTES):
            body = decompressor.unconsumed_tail
            size += len(piece)
            if size > _MAX_UNPACKED_BYTES:
                raise BadInput("the feed is too large", hint="limit the queries with WHERE")
            received.update(piece)
            yield piece
    except zlib.error:
        raise BadInput("the feed is damaged") from None
    if received.hexdigest() != digest:
        raise BadInput("the feed is incomplete")
