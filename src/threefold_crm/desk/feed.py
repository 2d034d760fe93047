"""Applies a feed: makes the desk's contacts, accounts and won deals equal to the application's customers and orders.

Only rows that differ are written. Records that were made at the desk are never touched, and no statement here removes
an opt-out. The CRM's import is not used, because it matches by address, keeps the file, and cannot remove.
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold.kernel.protocols.desk_protocol import FeedResult
from threefold_crm.desk import staging
from threefold_crm.model import opt_outs
from threefold_crm.model.record_types import NO_COMPANY
from threefold_crm.request_context import Connection, Tx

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


async def is_applied(connection: Connection, digest: str) -> bool:
    """Return whether the desk's last complete feed had this digest."""
    return bool((await connection.execute("SELECT FROM crm.desk_feed WHERE digest = %s", [digest])).rowcount)


async def mark_applied(tx: Tx, digest: str) -> None:
    statement = "INSERT INTO crm.desk_feed VALUES (true, %s) ON CONFLICT (only_one) DO UPDATE SET digest = %s"
    await tx.connection.execute(statement, [digest, digest])


async def apply(tx: Tx, body: bytes, digest: str, *, is_agreed: bool) -> tuple[FeedResult, list[UUID]]:
    """Apply a feed, and return what has changed, with the contacts that the caller has to erase. Raises BadInput."""
    await _run(tx, _BEGIN)
    kept_out = await staging.load(tx, body, digest)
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
