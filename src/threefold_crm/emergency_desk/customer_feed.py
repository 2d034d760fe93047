"""Applies a feed: makes the desk's contacts, accounts and won deals equal to the application's customers and orders.

Only rows that differ are written. Records that were made at the desk are never touched, and no statement here removes
an opt-out. The CRM's import is not used, because it matches by address, keeps the file, and cannot remove.

The feed is first loaded into the temporary tables ``fed_customers`` and ``fed_orders``, where each customer's contact
is found. An id alone does not identify a person: after a recovery to an earlier moment, an application gives the same
ids to new customers. So a row continues a contact only if it also has its name, its address or its number.
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator
from typing import Final
from uuid import UUID

from threefold.kernel.errors import BadInput
from threefold.kernel.protocols.desk_protocol import FeedResult
from threefold_crm.model import opt_outs
from threefold_crm.model.record_types import NO_COMPANY
from threefold_crm.request_context import Connection, Tx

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

_FEW: Final = 3
_MANY: Final = 1000
# The lock keeps an erasure and a second feed out. Statistics are often old here, and nested loops would take hours.
_BEGIN: Final = """
    SET LOCAL statement_timeout = '20min'; SET LOCAL enable_nestloop = off; SET LOCAL jit = off;
    SET LOCAL work_mem = '32MB'; SET LOCAL gin_pending_list_limit = '32MB';
    LOCK TABLE crm.erasures IN SHARE ROW EXCLUSIVE MODE"""
_PRESENT: Final = "NOT k.is_gone AND NOT EXISTS (SELECT FROM crm.erasures e WHERE e.contact_id = k.contact_id)"
_NOT_SENT: Final = "NOT EXISTS (SELECT FROM fed_customers f WHERE f.contact_id = k.contact_id AND NOT f.erased)"
_FED_DEAL: Final = "crm.is_fed(d.id) AND d.deleted_at IS NULL"
_LOSSES: Final = f"""
    SELECT (SELECT count(*) FROM crm.desk_customers k WHERE {_PRESENT}) AS customers,
        (SELECT count(*) FROM crm.desk_customers k WHERE {_PRESENT} AND {_NOT_SENT}) AS customers_lost,
        (SELECT count(*) FROM crm.desk_customers k WHERE {_PRESENT} AND address_hash IS NOT NULL) AS addresses,
        (SELECT count(*) FROM crm.desk_customers k JOIN fed_customers f USING (contact_id)
         WHERE NOT k.is_gone AND NOT erased AND k.address_hash IS NOT NULL AND f.address_hash IS NULL
        ) AS addresses_lost,
        (SELECT count(*) FROM crm.deals d WHERE {_FED_DEAL}) AS orders,
        (SELECT count(*) FROM crm.deals d WHERE {_FED_DEAL}
            AND NOT EXISTS (SELECT FROM fed_orders f WHERE f.id = d.id)) AS orders_lost"""
_NEW_BLOCKS: Final = """
    SELECT count(*) FILTER (WHERE f.blocked) AS blocked, count(*) AS reachable FROM fed_customers f
    LEFT JOIN crm.contacts c ON c.id = f.contact_id WHERE c.do_not_contact IS NOT TRUE AND NOT f.erased"""
_BLOCK: Final = f"""
    UPDATE crm.contacts c SET do_not_contact = true, do_not_contact_source = '{opt_outs.FEED}'
    FROM fed_customers f WHERE f.contact_id = c.id AND f.blocked AND NOT c.do_not_contact"""
# A person who had called the desk before the application knew them has a second contact.
_ERASED: Final = """
    WITH erased AS (SELECT k.* FROM fed_customers f JOIN crm.desk_customers k USING (contact_id) WHERE f.erased)
    SELECT contact_id, NOT is_gone AS is_present, true AS is_fed FROM erased
    UNION SELECT c.id, false, false FROM crm.contacts c JOIN erased e ON crm.desk_hash(lower(full_name)) = name_hash
    WHERE NOT crm.is_fed(c.id) AND (crm.desk_hash(lower(email)) = address_hash OR crm.desk_hash(phone) = phone_hash)
    ORDER BY is_fed"""
_ACCOUNTS: Final = f"""
    INSERT INTO crm.accounts (id, name, city, country)
    SELECT * FROM (
        SELECT account_id, company, city, country FROM fed_customers WHERE account_id IS NOT NULL
        UNION SELECT account_id, '{NO_COMPANY}', '', '' FROM fed_orders WHERE account_id = crm.desk_hash('no account')
    ) f WHERE NOT EXISTS (SELECT FROM crm.accounts a WHERE a.id = f.account_id AND a.deleted_at IS NULL)
    ON CONFLICT (id) DO UPDATE
        SET (name, city, country, deleted_at) = (excluded.name, excluded.city, excluded.country, NULL)"""
_FIELDS: Final = "full_name, email, phone, language, account_id"
_VALUES: Final = "f.name, f.email, f.phone, f.language, f.account_id"
_ADD: Final = f"""
    INSERT INTO crm.contacts (id, {_FIELDS}, do_not_contact, do_not_contact_source)
    SELECT f.contact_id, {_VALUES}, f.blocked, CASE WHEN f.blocked THEN '{opt_outs.FEED}' END FROM fed_customers f
    WHERE NOT EXISTS (SELECT FROM crm.contacts c WHERE c.id = f.contact_id) ORDER BY f.contact_id"""
# A contact that an employee has deleted at the desk is not marked as gone, and so stays in the bin.
_RETURN: Final = f"""
    UPDATE crm.contacts c SET ({_FIELDS}, deleted_at) = ({_VALUES}, NULL)
    FROM fed_customers f JOIN crm.desk_customers k USING (contact_id) WHERE c.id = f.contact_id AND k.is_gone"""
_CHANGE: Final = f"""
    UPDATE crm.contacts c SET ({_FIELDS}) = ({_VALUES}) FROM fed_customers f
    WHERE c.id = f.contact_id AND c.deleted_at IS NULL
      AND (c.full_name, c.email, c.phone, c.language, c.account_id) IS DISTINCT FROM ({_VALUES})"""
_KNOWN: Final = "contact_id, source_id, source_hash, generation, name_hash, address_hash, phone_hash"
_REMEMBER: Final = f"""
    INSERT INTO crm.desk_customers ({_KNOWN})
    SELECT {_KNOWN} FROM fed_customers EXCEPT SELECT {_KNOWN} FROM crm.desk_customers WHERE NOT is_gone
    ON CONFLICT (contact_id) DO UPDATE SET (source_id, name_hash, address_hash, phone_hash, is_gone)
        = (excluded.source_id, excluded.name_hash, excluded.address_hash, excluded.phone_hash, false)"""
_MARK_GONE: Final = f"UPDATE crm.desk_customers k SET is_gone = true WHERE {_PRESENT} AND {_NOT_SENT}"
_DELETE_GONE: Final = """
    UPDATE crm.contacts c SET deleted_at = now() FROM crm.desk_customers k
    WHERE k.contact_id = c.id AND k.is_gone AND c.deleted_at IS NULL"""
_OF_DEAL: Final = "id, name, contact_id, account_id, value_cents, currency, close_on, stage"
_SAVE_ORDERS: Final = f"""
    INSERT INTO crm.deals ({_OF_DEAL})
    SELECT id, name, contact_id, account_id, cents, currency, date, 'won' FROM fed_orders
    EXCEPT SELECT {_OF_DEAL} FROM crm.deals WHERE deleted_at IS NULL ORDER BY 1
    ON CONFLICT (id) DO UPDATE
    SET (name, contact_id, account_id, value_cents, currency, close_on, stage, deleted_at) = (
        excluded.name, excluded.contact_id, excluded.account_id, excluded.value_cents, excluded.currency,
        excluded.close_on, 'won', NULL)"""
_REMOVE_ORDERS: Final = f"""
    UPDATE crm.deals d SET deleted_at = now()
    WHERE {_FED_DEAL} AND NOT EXISTS (SELECT FROM fed_orders f WHERE f.id = d.id)"""


async def _stage(tx: Tx, body: bytes, digest: str) -> int:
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


async def is_applied(connection: Connection, digest: str) -> bool:
    """Return whether the desk's last complete feed had this digest."""
    return bool((await connection.execute("SELECT FROM crm.desk_feed WHERE digest = %s", [digest])).rowcount)


async def mark_applied(tx: Tx, digest: str) -> None:
    statement = "INSERT INTO crm.desk_feed VALUES (true, %s) ON CONFLICT (only_one) DO UPDATE SET digest = %s"
    await tx.connection.execute(statement, [digest, digest])


async def apply(tx: Tx, body: bytes, digest: str, *, is_agreed: bool) -> tuple[FeedResult, list[UUID]]:
    """Apply a feed, and return what has changed, with the contacts that the caller has to erase. Raises BadInput."""
    await _run(tx, _BEGIN)
    kept_out = await _stage(tx, body, digest)
    if not is_agreed and (question := await _question_of_blocks(tx)):
        return FeedResult(question=" and ".join(filter(None, (question, await _question_of_removal(tx))))), []
    blocked = await _run(tx, _BLOCK)  # an opt-out does not wait for the consent to a removal
    if not is_agreed and (question := await _question_of_removal(tx)):
        return FeedResult(blocked=blocked, question=question), []

    erased = await (await tx.connection.execute(_ERASED)).fetchall()
    await _run(tx, "DELETE FROM fed_customers WHERE erased; DELETE FROM crm.desk_feed")
    await _run(tx, _ACCOUNTS)
    changed = await _run(tx, _CHANGE)
    added = await _run(tx, _RETURN) + await _run(tx, _ADD)
    removed = await _run(tx, _MARK_GONE) - sum(row["is_present"] for row in erased)
    await _run(tx, _REMEMBER)
    await _run(tx, _DELETE_GONE)
    orders = await _run(tx, _REMOVE_ORDERS) + await _run(tx, _SAVE_ORDERS)
    if added + orders > _MANY:  # the pages need statistics before autovacuum has them
        await _run(tx, "ANALYZE (SKIP_LOCKED) crm.contacts, crm.accounts, crm.deals, crm.desk_customers")
    result = FeedResult(added, changed, blocked, removed, sum(row["is_fed"] for row in erased), kept_out, orders)
    return result, [row["contact_id"] for row in erased]


def is_many(lost: int, held: int) -> bool:
    """Decide whether a feed removes so much that its query or its database may be the wrong one."""
    is_most = lost > 1 and lost > held / 2
    is_large_share = lost > _FEW and lost > held / 10
    return is_most or is_large_share or lost > _MANY


async def _question_of_blocks(tx: Tx) -> str:
    """Describe a block of most customers, or return "". A column with the opposite meaning would silence the desk."""
    (counts,) = await (await tx.connection.execute(_NEW_BLOCKS)).fetchall()
    if counts["blocked"] <= max(_FEW, counts["reachable"] / 2):
        return ""
    return f"block {counts['blocked']:,} of {counts['reachable']:,} customers permanently"


async def _question_of_removal(tx: Tx) -> str:
    """Describe the removal that needs a person's consent, or return ""."""
    (counts,) = await (await tx.connection.execute(_LOSSES)).fetchall()
    parts = []
    for name, label in (("customers", "customers"), ("addresses", "e-mail addresses"), ("orders", "orders")):
        lost, held = counts[f"{name}_lost"], counts[name]
        is_ageing = name == "orders" and lost <= held / 2  # each day, the oldest orders leave the feed
        if is_many(lost, held) and not is_ageing:
            parts.append(f"{lost:,} of {held:,} {label}")
    return f"remove {' and '.join(parts)}" if parts else ""


async def _run(tx: Tx, statement: str) -> int:
    """Run a statement, and return the number of rows that it has written."""
    return (await tx.connection.execute(statement.encode(), prepare=False)).rowcount
