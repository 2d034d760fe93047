"""Applies a feed: makes the desk's contacts, accounts and won deals equal to the application's customers and orders.

Only rows that differ are written. Records that were made at the desk are never touched, and no statement here removes
an opt-out. An employee's correction stays until the application changes that field (corrections.py). The CRM's import
is not used, because it matches by address, keeps the file, and cannot remove.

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
from threefold.kernel.protocols.desk_protocol import LEFT_OUT, ORDERS_INCOMPLETE, FeedResult
from threefold_crm.emergency_desk.corrections import SENT_HASHES, is_changed, value_after_feed
from threefold_crm.model import opt_outs
from threefold_crm.model.phone_numbers import SEPARATOR
from threefold_crm.model.record_types import NO_COMPANY
from threefold_crm.request_context import Connection, Tx

_PIECE_BYTES: Final = 2**20
_MAX_UNPACKED_BYTES: Final = 2**30
# JSON escapes these two characters, so each line is one value.
_COPY: Final = r"COPY fed_lines FROM STDIN (FORMAT csv, QUOTE E'\x01', DELIMITER E'\x02', ENCODING 'UTF8')"
_IDENTITY: Final = """
    blocked IS TRUE AS blocked, erased IS TRUE AS erased, crm.desk_hash(id) AS source_hash,
    crm.desk_hash(lower(name)) AS name_hash, crm.desk_hash(lower(email)) AS address_hash,
    crm.desk_hash(phone) AS phone_hash"""
_MARKS: Final = f"""
    CREATE TEMPORARY TABLE fed_marks ON COMMIT DROP AS
    SELECT query, id, {_IDENTITY} FROM fed_lines, jsonb_to_record(line) AS r (
        query text, id text, name text, email text, phone text, blocked boolean, erased boolean)
    WHERE line ->> 'of' = '{LEFT_OUT}';
    ANALYZE fed_marks"""
# The place is a field of the account, so a company has one account for each of its places.
_ACCOUNT_ID: Final = """CASE WHEN num_nonnulls(company, city, country) > 0
    THEN crm.desk_hash(jsonb_build_array(company, city, country)::text) END"""
# The contact's own fields count too, because a correction may have been entered in the application.
_IS_SAME_PERSON: Final = """
    k.name_hash = s.name_hash OR k.address_hash = s.address_hash OR k.phone_hash = s.phone_hash
    OR lower(c.full_name) = lower(s.name) OR lower(c.email) = lower(nullif(s.email, ''))
    OR c.phone = nullif(s.phone, '')"""
_CUSTOMERS: Final = f"""
    CREATE TEMPORARY TABLE fed_customers ON COMMIT DROP AS
    WITH sent AS MATERIALIZED (
        SELECT id AS source_id, name, coalesce(email, '') AS email, coalesce(phone, '') AS phone,
            coalesce(other_phones, '') AS other_phones, coalesce(language, 'en') AS language,
            nullif(company, '{NO_COMPANY}') AS company, city, country, {_ACCOUNT_ID} AS account_id, {_IDENTITY}
        FROM fed_lines, jsonb_to_record(line) AS r (
            id text, name text, email text, phone text, other_phones text, language text, company text, city text,
            country text, blocked boolean, erased boolean)
        WHERE line ->> 'of' = 'customers'
    ), generations AS (
        SELECT source_hash, coalesce(
            max(k.generation) FILTER (WHERE s.erased OR {_IS_SAME_PERSON}), max(k.generation) + 1) AS generation
        FROM sent s JOIN crm.desk_customers k USING (source_hash) LEFT JOIN crm.contacts c ON c.id = k.contact_id
        GROUP BY source_hash
    ), found AS MATERIALIZED (
        SELECT sent.*, {SENT_HASHES} AS sent_hashes, coalesce(generation, 1) AS generation,
            crm.desk_hash(concat('customer ', coalesce(generation, 1), ' ', source_id)) AS contact_id
        FROM sent LEFT JOIN generations USING (source_hash)
    )
    SELECT found.*, k.sent_hashes AS last_hashes FROM found LEFT JOIN crm.desk_customers k USING (contact_id);
    ALTER TABLE fed_customers ADD PRIMARY KEY (contact_id);
    ANALYZE fed_customers (contact_id, source_hash, blocked, erased)
"""
_KNOWN: Final = "contact_id, source_id, source_hash, generation, name_hash, address_hash, phone_hash, sent_hashes"
# The customer of an invalid row counts as sent without a change, but with the row's block and erasure. The id may be
# the invalid value, so the address and the number find the customer too. They erase only together with the name.
_WITH_LEFT_OUT: Final = f"""
    INSERT INTO fed_customers AS f ({_KNOWN}, last_hashes, blocked, erased)
    SELECT {_KNOWN}, sent_hashes, bool_or(blocked), bool_or(erased) FROM crm.desk_customers JOIN (
        SELECT contact_id, blocked, erased FROM fed_marks JOIN (
            SELECT DISTINCT ON (source_hash) * FROM crm.desk_customers
            WHERE source_hash IN (SELECT source_hash FROM fed_marks) ORDER BY source_hash, is_gone, generation DESC
        ) newest USING (source_hash) WHERE query = 'customers'
        UNION ALL SELECT contact_id, blocked, erased AND m.name_hash IS NOT DISTINCT FROM k.name_hash
        FROM fed_marks m JOIN crm.desk_customers k USING (address_hash)
        UNION ALL SELECT contact_id, blocked, erased
        FROM fed_marks JOIN crm.desk_customers USING (name_hash, phone_hash)
    ) marked USING (contact_id) WHERE erased OR NOT is_gone GROUP BY contact_id
    ON CONFLICT (contact_id) DO UPDATE SET blocked = f.blocked OR excluded.blocked, erased = f.erased OR excluded.erased
"""
# A contact keeps its account until the application changes the company or the place. Its new account then has the
# corrections of the fields that the application has not changed.
_WITH_CORRECTED_ACCOUNTS: Final = f"""
    UPDATE fed_customers f SET (company, city, country, account_id) = (
        SELECT *, CASE WHEN {is_changed("company", "city", "country")} THEN {_ACCOUNT_ID} ELSE c.account_id END
        FROM (SELECT {value_after_feed("company")} AS company, nullif({value_after_feed("city")}, '') AS city,
                     nullif({value_after_feed("country")}, '') AS country) merged)
    FROM crm.contacts c LEFT JOIN crm.accounts a ON a.id = c.account_id
    WHERE c.id = f.contact_id AND c.account_id IS DISTINCT FROM f.account_id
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
      AND (source_hash IN (SELECT source_hash FROM refused) OR address_hash IN (
          SELECT address_hash FROM refused UNION ALL SELECT address_hash FROM fed_marks WHERE blocked))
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
_IS_GONE_DEAL: Final = f"""{_FED_DEAL} AND NOT EXISTS (SELECT FROM fed_orders f WHERE f.id = d.id)
    AND NOT EXISTS (SELECT FROM fed_marks m WHERE query = 'orders' AND crm.desk_hash('order ' || m.id) = d.id)
    AND NOT EXISTS (SELECT FROM fed_lines WHERE line ->> 'of' = '{ORDERS_INCOMPLETE}')"""
_LOSSES: Final = f"""
    SELECT (SELECT count(*) FROM crm.desk_customers k WHERE {_PRESENT}) AS customers,
        (SELECT count(*) FROM crm.desk_customers k WHERE {_PRESENT} AND {_NOT_SENT}) AS customers_lost,
        (SELECT count(*) FROM crm.desk_customers k WHERE {_PRESENT} AND address_hash IS NOT NULL) AS addresses,
        (SELECT count(*) FROM crm.desk_customers k JOIN fed_customers f USING (contact_id)
         WHERE NOT k.is_gone AND NOT erased AND k.address_hash IS NOT NULL AND f.address_hash IS NULL
        ) AS addresses_lost,
        (SELECT count(*) FROM crm.deals d WHERE {_FED_DEAL}) AS orders,
        (SELECT count(*) FROM crm.deals d WHERE {_IS_GONE_DEAL}) AS orders_lost"""
_NEW_BLOCKS: Final = """
    SELECT count(*) FILTER (WHERE f.blocked) AS blocked, count(*) AS reachable FROM fed_customers f
    LEFT JOIN crm.contacts c ON c.id = f.contact_id WHERE c.do_not_contact IS NOT TRUE AND NOT f.erased"""
_BLOCK: Final = f"""
    UPDATE crm.contacts c SET do_not_contact = true, do_not_contact_source = '{opt_outs.FEED}'
    FROM fed_customers f WHERE f.contact_id = c.id AND f.blocked AND NOT c.do_not_contact"""
# While a removal waits for consent, a blocked customer's former contact is still there, under the former id.
_BLOCK_FORMER: Final = f"""
    UPDATE crm.contacts c SET do_not_contact = true, do_not_contact_source = '{opt_outs.FEED}'
    FROM crm.desk_customers k WHERE k.contact_id = c.id AND NOT c.do_not_contact AND {_PRESENT} AND {_NOT_SENT}
      AND k.address_hash IN (SELECT address_hash FROM fed_customers WHERE blocked)"""
# A person who had called the desk before the application knew them has a second contact.
_ERASED: Final = """
    WITH erased AS (SELECT k.* FROM fed_customers f JOIN crm.desk_customers k USING (contact_id) WHERE f.erased)
    SELECT contact_id, NOT is_gone AS is_present, true AS is_fed FROM erased
    UNION SELECT c.id, false, false FROM crm.contacts c JOIN erased e ON crm.desk_hash(lower(full_name)) = name_hash
    WHERE NOT crm.is_fed(c.id) AND (crm.desk_hash(lower(email)) = address_hash OR crm.desk_hash(phone) = phone_hash)
    ORDER BY is_fed"""
_ACCOUNTS: Final = f"""
    INSERT INTO crm.accounts (id, name, city, country)
    SELECT DISTINCT ON (account_id)
        account_id, coalesce(company, '{NO_COMPANY}'), coalesce(city, ''), coalesce(country, '')
    FROM (
        SELECT account_id, company, city, country FROM fed_customers WHERE crm.is_fed(account_id)
        UNION SELECT account_id, NULL, NULL, NULL FROM fed_orders WHERE account_id = crm.desk_hash('no account')
    ) f WHERE NOT EXISTS (SELECT FROM crm.accounts a WHERE a.id = f.account_id AND a.deleted_at IS NULL)
    ON CONFLICT (id) DO UPDATE
        SET (name, city, country, deleted_at) = (excluded.name, excluded.city, excluded.country, NULL)"""
_FIELDS: Final = "full_name, email, phone, language, other_phones, account_id"
_ADD: Final = f"""
    INSERT INTO crm.contacts (id, {_FIELDS}, do_not_contact, do_not_contact_source)
    SELECT contact_id, name, email, phone, language, string_to_array(other_phones, '{SEPARATOR}'), account_id, blocked,
        CASE WHEN blocked THEN '{opt_outs.FEED}' END
    FROM fed_customers f WHERE NOT EXISTS (SELECT FROM crm.contacts c WHERE c.id = f.contact_id) ORDER BY contact_id"""
# These read the contact in the statement that writes it, so they also keep a correction that is saved during the feed.
_VALUES: Final = f"""{", ".join(map(value_after_feed, ("name", "email", "phone", "language")))},
    CASE WHEN {is_changed("other_phones")} THEN string_to_array(f.other_phones, '{SEPARATOR}') ELSE c.other_phones END,
    CASE WHEN {is_changed("company", "city", "country")} THEN f.account_id ELSE c.account_id END"""
_RETURN: Final = f"""
    UPDATE crm.contacts c SET ({_FIELDS}, deleted_at) = ({_VALUES}, NULL)
    FROM fed_customers f JOIN crm.desk_customers k USING (contact_id) WHERE c.id = f.contact_id AND k.is_gone"""
# A contact that an employee has deleted is not marked as gone, and so stays in the bin. It is changed there too, or its
# old values would count as corrections once it is restored.
_CHANGE: Final = f"""
    UPDATE crm.contacts c SET ({_FIELDS}) = ({_VALUES}) FROM fed_customers f WHERE c.id = f.contact_id
      AND (c.full_name, c.email, c.phone, c.language, c.other_phones, c.account_id) IS DISTINCT FROM ({_VALUES})"""
_REMEMBER: Final = f"""
    INSERT INTO crm.desk_customers ({_KNOWN})
    SELECT {_KNOWN} FROM fed_customers EXCEPT SELECT {_KNOWN} FROM crm.desk_customers WHERE NOT is_gone
    ON CONFLICT (contact_id) DO UPDATE SET (source_id, name_hash, address_hash, phone_hash, sent_hashes, is_gone) = (
        excluded.source_id, excluded.name_hash, excluded.address_hash, excluded.phone_hash, excluded.sent_hashes,
        false)"""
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
_REMOVE_ORDERS: Final = f"UPDATE crm.deals d SET deleted_at = now() WHERE {_IS_GONE_DEAL}"


async def _stage(tx: Tx, body: bytes, digest: str) -> int:
    """Fill the tables, with the desk's opt-outs. Returns how many customers an erasure keeps out. Raises BadInput."""
    connection = tx.connection
    await connection.execute("CREATE TEMPORARY TABLE fed_lines (line jsonb) ON COMMIT DROP")
    async with connection.cursor().copy(_COPY) as copy:
        for piece in _unpacked(body, digest):
            await copy.write(piece)
    for statement in (_MARKS, _CUSTOMERS, _WITH_LEFT_OUT):
        await _run(tx, statement)
    if not await _run(tx, "SELECT FROM fed_customers LIMIT 1"):
        raise BadInput("the feed has no customers")
    kept_out = await (await connection.execute(_WITHOUT_ERASED, prepare=False)).fetchall()
    for statement in (_WITH_OPT_OUTS, _WITH_CORRECTED_ACCOUNTS, _ORDERS):
        await _run(tx, statement)
    return sum(not row["erased"] for row in kept_out)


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

    # An opt-out does not wait for the consent to a removal. An erasure waits only if there are many.
    blocked = await _run(tx, _BLOCK)
    erased = await (await tx.connection.execute(_ERASED, prepare=False)).fetchall()
    if not is_agreed and (question := await _question_of_removal(tx)):
        blocked += await _run(tx, _BLOCK_FORMER)
        held = await _run(tx, f"SELECT FROM crm.desk_customers k WHERE {_PRESENT}")
        if is_many(sum(row["is_present"] for row in erased), held):
            erased = []
        result = FeedResult(blocked=blocked, erased=sum(row["is_fed"] for row in erased), question=question)
        return result, [row["contact_id"] for row in erased]

    await _run(tx, "DELETE FROM fed_customers WHERE erased; DELETE FROM crm.desk_feed")
    await _run(tx, _ACCOUNTS)
    added = await _run(tx, _RETURN)
    changed = await _run(tx, _CHANGE)
    added += await _run(tx, _ADD)
    removed = await _run(tx, _MARK_GONE) - sum(row["is_present"] for row in erased)
    await _run(tx, _REMEMBER)
    await _run(tx, _DELETE_GONE)
    orders = await _run(tx, _REMOVE_ORDERS) + await _run(tx, _SAVE_ORDERS)
    if added + orders > _MANY:  # the pages need statistics before autovacuum has them
        await _run(tx, "ANALYZE (SKIP_LOCKED) crm.contacts, crm.accounts, crm.deals, crm.desk_customers")
    result = FeedResult(
        added=added,
        changed=changed,
        blocked=blocked,
        removed=removed,
        erased=sum(row["is_fed"] for row in erased),
        kept_out=kept_out,
        orders_changed=orders,
        left_out=await _run(tx, "SELECT FROM fed_marks"),
    )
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
    """Run a statement, and return the number of rows that it has written or found."""
    return (await tx.connection.execute(statement.encode(), prepare=False)).rowcount
