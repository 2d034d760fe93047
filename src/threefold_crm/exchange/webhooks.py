"""Webhook subscriptions and their deliveries. webhook_delivery.py sends them.

A delivery names the changed record, its version and the changed fields. It leaves out the values, which receivers read
from the API. So neither the queue nor a receiver's logs contain personal data, and an erasure needs no change there.
Each change is sent to each webhook at least once, always with the same ``Webhook-Id``.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.datalog import changes_feed
from threefold_crm.exchange import webhook_rules
from threefold_crm.exchange.webhook_rules import SIGNINGS, STANDARD
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Connection, Row, Tx

DeliveryStatus = Literal["waiting", "delivered", "dead"]
_MAX_WEBHOOKS: Final = 50
_SORT: Final = "-created_at"
_COLUMNS: Final = (
    "id, url, description, kinds, signing, active, version, created_at, created_by, updated_at, updated_by"
)
_DELIVERY_COLUMNS: Final = (
    "id, webhook_id, kind, record_id, record_version, status, attempts, due_at, answered, error, created_at, settled_at"
)
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_FIELDS: Final = ("url", "description", "kinds", "signing", "active")


async def subscribe(
    tx: Tx,
    url: str,
    kinds: Sequence[str] = (),
    description: str = "",
    *,
    signing: str = SIGNINGS[0],
    private: bool = False,
) -> Row:
    """Create a webhook that receives all later changes. Only this result contains its secret.

    ``kinds``: the record types to report; empty means all. ``signing``: one of `SIGNINGS`.
    """
    permissions.check(tx.actor, permissions.Permission.ADMINISTER)
    _check({"url": url, "kinds": kinds, "description": description, "signing": signing}, private=private)
    await _begin_feed(tx)
    count = (await (await tx.connection.execute("SELECT count(*) AS count FROM crm.webhooks")).fetchall())[0]["count"]
    if count >= _MAX_WEBHOOKS:
        raise Conflict(f"there are already {_MAX_WEBHOOKS} webhooks", hint="remove a webhook that is not needed")
    cursor = await tx.connection.execute(
        f"INSERT INTO crm.webhooks (id, url, description, kinds, signing, secret)"  # noqa: S608 - the columns are ours
        f" VALUES (%s, %s, %s, %s, %s, %s) RETURNING {_COLUMNS}, secret",
        [tx.new_id(), url, description, sorted(set(kinds)), signing, webhook_rules.new_secret(secrets.token_bytes)],
    )
    return (await cursor.fetchall())[0]


async def subscriptions(connection: Connection) -> list[Row]:
    """All webhooks, without their secrets."""
    cursor = await connection.execute(f"SELECT {_COLUMNS} FROM crm.webhooks ORDER BY created_at, id")  # noqa: S608 - ours
    return await cursor.fetchall()


async def subscription(connection: Connection, webhook: UUID) -> Row:
    cursor = await connection.execute(
        f"SELECT {_COLUMNS} FROM crm.webhooks WHERE id = %s",  # noqa: S608 - the columns are ours
        [webhook],
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("webhook not found")
    return row


async def change(
    tx: Tx, webhook: UUID, changes: Mapping[str, Any], version: int | None = None, *, private: bool = False
) -> Row:
    """Change a webhook. An inactive one keeps its waiting deliveries and does not receive new changes."""
    permissions.check(tx.actor, permissions.Permission.ADMINISTER)
    row = await _locked(tx, webhook, version)
    if unknown := [name for name in changes if name not in _FIELDS]:
        raise Invalid("invalid fields", dict.fromkeys(unknown, "unknown field"))
    values = {name: changes.get(name, row[name]) for name in _FIELDS}
    if changes.keys() - {"active"}:
        _check(values, private=private or values["url"] == row["url"])
    if values["signing"] == STANDARD != row["signing"]:
        await _check_secret(tx, webhook)
    if values["active"] and not row["active"]:
        await _begin_feed(tx)
    cursor = await tx.connection.execute(
        f"UPDATE crm.webhooks SET url = %s, description = %s, kinds = %s, signing = %s, active = %s,"  # noqa: S608 - ours
        f" version = version + 1,"
        f" updated_at = now(), updated_by = crm.acting('user') WHERE id = %s RETURNING {_COLUMNS}",
        [
            *(values["url"], values["description"], sorted(set(values["kinds"])), values["signing"]),
            *(bool(values["active"]), webhook),
        ],
    )
    return (await cursor.fetchall())[0]


async def new_secret(tx: Tx, webhook: UUID) -> Row:
    """Replace the secret, which signs all later deliveries. Only this result contains it."""
    permissions.check(tx.actor, permissions.Permission.ADMINISTER)
    await _locked(tx, webhook, None)
    cursor = await tx.connection.execute(
        f"UPDATE crm.webhooks SET secret = %s, version = version + 1, updated_at = now(),"  # noqa: S608 - ours
        f" updated_by = crm.acting('user') WHERE id = %s RETURNING {_COLUMNS}, secret",
        [webhook_rules.new_secret(secrets.token_bytes), webhook],
    )
    return (await cursor.fetchall())[0]


async def unsubscribe(tx: Tx, webhook: UUID, version: int | None = None) -> None:
    """Delete a webhook and its deliveries."""
    permissions.check(tx.actor, permissions.Permission.ADMINISTER)
    await _locked(tx, webhook, version)
    await tx.connection.execute("DELETE FROM crm.webhooks WHERE id = %s", [webhook])


async def deliveries(
    connection: Connection,
    webhook: UUID,
    *,
    status: str | None = None,
    after: str | None = None,
    before: str | None = None,
    limit: int = 50,
) -> tuple[list[Row], str | None, str | None]:
    """One page of deliveries, newest first, with the cursors of the previous and the next page.

    ``status``: a `DeliveryStatus`, to list only these deliveries.
    """
    await subscription(connection, webhook)
    limit = min(max(limit, 1), 200)
    turned = page_request(after, before, _SORT)
    way, sign = turned.walk(_SORT)
    cursor = await connection.execute(
        f"SELECT {_DELIVERY_COLUMNS}, created_at::text AS _value FROM crm.deliveries"  # noqa: S608 - the columns are ours
        " WHERE webhook_id = %(webhook)s AND (%(status)s::text IS NULL OR status = %(status)s)"
        f" AND (%(at)s::timestamptz IS NULL OR (created_at, id) {sign} (%(at)s::timestamptz, %(id)s))"
        f" ORDER BY created_at {way}, id {way} LIMIT %(limit)s",
        {
            "webhook": webhook,
            "status": status,
            "at": turned.place.value if turned.place else None,
            "id": turned.place.id if turned.place else None,
            "limit": limit + 1,
        },
    )
    found = cut(await cursor.fetchall(), limit, turned, lambda row: PagePosition(_SORT, row["_value"], row["id"]))
    for row in found[0]:
        del row["_value"]
    return found


async def resend(tx: Tx, webhook: UUID, delivery: UUID) -> Row:
    """Send a delivery again. It keeps its id, so that the receiver can detect a duplicate."""
    permissions.check(tx.actor, permissions.Permission.ADMINISTER)
    cursor = await tx.connection.execute(
        f"UPDATE crm.deliveries SET status = 'waiting', attempts = 0, due_at = now(), settled_at = NULL"  # noqa: S608
        f" WHERE id = %s AND webhook_id = %s RETURNING {_DELIVERY_COLUMNS}",
        [delivery, webhook],
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("delivery not found")
    return row


async def resend_dead(tx: Tx, webhook: UUID) -> int:
    """Send all dead letters of a webhook again. Returns their number."""
    permissions.check(tx.actor, permissions.Permission.ADMINISTER)
    await _locked(tx, webhook, None)
    cursor = await tx.connection.execute(
        "UPDATE crm.deliveries SET status = 'waiting', attempts = 0, due_at = now(), settled_at = NULL"
        " WHERE webhook_id = %s AND status = 'dead'",
        [webhook],
    )
    return cursor.rowcount


async def _begin_feed(tx: Tx) -> None:
    """Move the feed's cursor to the newest change if there was no active webhook.

    The feed is not read while all webhooks are inactive, and a new webhook does not receive older changes.
    """
    await tx.connection.execute("SELECT FROM crm.webhook_feed FOR UPDATE")
    cursor = await tx.connection.execute("SELECT FROM crm.webhooks WHERE active LIMIT 1")
    if await cursor.fetchone() is None:
        await tx.connection.execute(
            "UPDATE crm.webhook_feed SET cursor = %s", [await changes_feed.latest_cursor(tx.connection)]
        )


async def _locked(tx: Tx, webhook: UUID, version: int | None) -> Row:
    await tx.connection.execute("SELECT FROM crm.webhooks WHERE id = %s FOR UPDATE", [webhook])
    row = await subscription(tx.connection, webhook)
    if version is not None and row["version"] != version:
        raise Stale(
            f"the webhook has changed: its version is now {row['version']}",
            hint="read it again and repeat your change if it is still needed",
        )
    return row


async def _check_secret(tx: Tx, webhook: UUID) -> None:
    cursor = await tx.connection.execute("SELECT secret FROM crm.webhooks WHERE id = %s", [webhook])
    if not webhook_rules.is_standard_secret((await cursor.fetchall())[0]["secret"]):
        raise Invalid(
            "the secret is not valid for Standard Webhooks",
            {"signing": "needs a new secret first, because this one is not valid for Standard Webhooks"},
        )


def _check(values: Mapping[str, Any], *, private: bool) -> None:
    wrong = {}
    if unknown := [kind for kind in values["kinds"] if kind not in RECORD_TYPES]:
        wrong["kinds"] = f"unknown record type {str(unknown[0])[:60]}"
    if values["signing"] not in SIGNINGS:
        wrong["signing"] = f"must be {' or '.join(SIGNINGS)}"
    if len(values["description"]) > 200 or _CONTROL.search(values["description"]):
        wrong["description"] = "must be one line of at most 200 characters"
    try:
        webhook_rules.check_url(values["url"], private=private)
    except Invalid as error:
        wrong |= error.fields
    if wrong:
        raise Invalid("invalid webhook", wrong)
