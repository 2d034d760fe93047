"""Who gets a message, in which wave, and who is left out. The database does the work, so memory stays flat.

A message goes to the contacts in its scope, and to those who got an earlier message of the incident: a customer whose
issue was closed meanwhile still gets the all-clear. Of several contacts with one address, the one in the earliest wave
gets it. The queue checks each recipient again before it sends (mail_out/outreach_mail.py).
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from threefold_crm.mail_out import outreach_mail, refusals
from threefold_crm.model.record_types import NO_COMPANY
from threefold_crm.readiness.outreach import scope as scopes
from threefold_crm.readiness.outreach.scope import Scope
from threefold_crm.request_context import Connection, Row, Tx

WAVES: Final = {
    1: "customers with an urgent open issue",
    2: "customers with another open issue or an open deal",
    3: "all other customers",
}
_ALREADY: Final = "already"
_COUNTED: Final = {
    "": "will_be_told",
    _ALREADY: "already_told",
    refusals.OPTED_OUT: "opted_out",
    refusals.NO_ADDRESS: "no_address",
    refusals.SAME_ADDRESS: "same_address",
}


@dataclass(frozen=True, slots=True)
class Audience:
    """The contacts that one message of an incident is for, as an SQL query.

    ``number`` is the number of the message within its incident. A message with this number need not exist yet.
    """

    scope: Scope
    incident_id: UUID | None = None
    number: int = 0

    @property
    def parameters(self) -> dict[str, Any]:
        return self.scope.parameters | {"incident": self.incident_id, "number": self.number}

    @property
    def sql(self) -> str:
        """A SELECT of ``id``, ``language``, ``wave`` and ``left_out`` of each affected contact."""
        chosen = f"c.id IN (SELECT id FROM ({scopes.contacts_sql(self.scope)}) s UNION ALL TABLE told)"
        return _AUDIENCE.format(chosen="true" if self.scope.is_everyone else chosen)


@dataclass(frozen=True, slots=True)
class Preview:
    """The numbers of an audience, which are shown before a message starts.

    ``counts`` has ``affected`` and its parts. ``waves`` and ``languages`` are about the contacts that will be told.
    ``languages`` has, for each language as the contacts have it, their number and one of them from the earliest wave.
    """

    counts: dict[str, int]
    waves: dict[int, int]
    languages: dict[str, tuple[int, UUID]]


async def preview(connection: Connection, audience: Audience) -> Preview:
    statement = (
        f'SELECT wave, language, left_out, count(*) AS contacts, min(id::text COLLATE "C")::uuid AS example'
        f" FROM ({audience.sql}) a GROUP BY wave, language, left_out ORDER BY wave, example"
    )
    found = Preview(dict.fromkeys(["affected", *_COUNTED.values()], 0), dict.fromkeys(WAVES, 0), {})
    async with connection.transaction(force_rollback=True):
        await connection.execute(_HASH_JOINS)
        rows = await (await connection.execute(statement.encode(), audience.parameters, prepare=False)).fetchall()
    for row in rows:
        found.counts["affected"] += row["contacts"]
        found.counts[_COUNTED[row["left_out"]]] += row["contacts"]
        if not row["left_out"]:
            found.waves[row["wave"]] += row["contacts"]
            number, example = found.languages.get(row["language"], (0, row["example"]))
            found.languages[row["language"]] = (number + row["contacts"], example)
    return found


async def count_reachable(connection: Connection) -> dict[str, int]:
    """Count how many of all customers a message would reach, and why it would miss the others.

    The keys are ``affected``, ``will_be_told``, ``opted_out``, ``no_address`` and ``same_address``.
    """
    counts = (await preview(connection, Audience(Scope()))).counts
    return {name: count for name, count in counts.items() if name != "already_told"}


async def write_recipients(tx: Tx, message: Row) -> None:
    """Replace the recipients that have no e-mail yet by those of the message's scope."""
    audience = Audience(Scope.from_record(message["scope"]), message["incident_id"], message["number"])
    values = audience.parameters | {"message": message["id"]}
    await tx.connection.execute("SET LOCAL statement_timeout = '10min'")
    await tx.connection.execute(_HASH_JOINS)
    await tx.connection.execute(_REMOVE_UNTOLD, values)
    await tx.connection.execute(_INSERT.format(audience=audience.sql).encode(), values, prepare=False)
    await tx.connection.execute("ANALYZE (SKIP_LOCKED) crm.outreach_recipients")


async def replace_lost_recipients(tx: Tx, message: UUID) -> bool:
    """Take up contacts whose address has got nothing: the contact that was chosen for it is deleted or has another."""
    return bool((await tx.connection.execute(_REPLACE_LOST, {"message": message})).rowcount)


async def values_for(connection: Connection, person: Row, scope: Scope) -> Row:
    """The ``company``, ``product`` and ``issue`` of a contact, each None if it has none."""
    values = scope.parameters | {"person": person["id"], "account": person["account_id"]}
    return (await (await connection.execute(_VALUES, values)).fetchall())[0]


# Right after an import the statistics are old, and the planner would repeat whole scans for each contact.
_HASH_JOINS: Final = "SET LOCAL enable_nestloop = off"
_WITHDRAWN: Final = f"(m.state = 'cancelled' AND m.error = '{refusals.STOPPED}' AND NOT m.in_doubt)"
_AUDIENCE: Final = f"""
    WITH RECURSIVE told (id) AS (
        SELECT m.contact_id FROM crm.outreach_messages o JOIN crm.outgoing_mail m ON m.outreach_id = o.id
        WHERE o.incident_id = %(incident)s AND o.number < %(number)s AND {outreach_mail.TOLD}
        UNION SELECT kept_id FROM told JOIN crm.merges ON dropped_id = told.id WHERE undone_at IS NULL
    ), earlier_waves AS (
        SELECT id, min(wave) AS wave FROM (
            SELECT contact_id AS id, least(priority, 2) AS wave FROM ({scopes.ISSUES}) i WHERE is_open
            UNION ALL SELECT coalesce(d.contact_id, c.id), 2 FROM crm.deals d
                LEFT JOIN crm.contacts c ON d.contact_id IS NULL AND c.account_id = d.account_id
                WHERE d.deleted_at IS NULL AND d.stage NOT IN ('won', 'lost')
        ) w GROUP BY id
    ), affected AS MATERIALIZED (
        SELECT c.id, c.language, lower(c.email) COLLATE "C" AS address, coalesce(w.wave, 3) AS wave,
               {outreach_mail.LEFT_OUT} AS left_out
        FROM crm.contacts c LEFT JOIN earlier_waves w USING (id) WHERE {scopes.EXISTING} AND {{chosen}}
    ), queued AS (
        SELECT m.contact_id AS id, lower(m.to_address) COLLATE "C" AS address
        FROM crm.outreach_messages o JOIN crm.outgoing_mail m ON m.outreach_id = o.id
        WHERE o.incident_id = %(incident)s AND o.number = %(number)s AND NOT {_WITHDRAWN}
    )
    SELECT id, language, wave, CASE
        WHEN q.id IS NOT NULL THEN '{_ALREADY}' WHEN left_out <> '' THEN left_out
        WHEN t.address IS NOT NULL OR row_number() OVER (PARTITION BY address ORDER BY wave, id) > 1
            THEN '{refusals.SAME_ADDRESS}'
        ELSE '' END AS left_out
    FROM affected LEFT JOIN (SELECT DISTINCT id FROM queued) q USING (id)
        LEFT JOIN (SELECT DISTINCT address FROM queued) t USING (address)
"""
_REMOVE_UNTOLD: Final = f"""
    WITH withdrawn AS (DELETE FROM crm.outgoing_mail m WHERE outreach_id = %(message)s AND {_WITHDRAWN} RETURNING id)
    DELETE FROM crm.outreach_recipients WHERE message_id = %(message)s
        AND (mail_id IS NULL AND left_out <> '{refusals.ERASED}' OR mail_id IN (TABLE withdrawn))
"""
_INSERT: Final = f"""
    INSERT INTO crm.outreach_recipients (message_id, wave, contact_id, left_out)
    SELECT %(message)s, wave, id, left_out FROM ({{audience}}) a WHERE left_out <> '{_ALREADY}' ORDER BY id
    ON CONFLICT DO NOTHING
"""
# Subqueries and no joins, so that each row takes two lookups in indexes, whatever the statistics say.
_REPLACE_LOST: Final = f"""
    UPDATE crm.outreach_recipients r SET left_out = ''
    WHERE r.message_id = %(message)s AND r.left_out = '{refusals.SAME_ADDRESS}' AND (
        SELECT c.deleted_at IS NULL AND NOT EXISTS (
            SELECT FROM crm.outgoing_mail m WHERE outreach_id = %(message)s AND lower(to_address) = lower(c.email)
              AND ({outreach_mail.TOLD}
                   OR m.error NOT IN ('{refusals.DELETED}', '{refusals.MERGED}', '{refusals.NO_ADDRESS}')))
        FROM crm.contacts c WHERE c.id = r.contact_id)
"""
# With products in the scope, the issue and the product are among these.
_VALUES: Final = f"""
    WITH issues AS (
        SELECT * FROM ({scopes.ISSUES}) i WHERE contact_id = %(person)s
          AND (%(scope_products)s::uuid[] = '{{}}' OR product_id = ANY(%(scope_products)s::uuid[])))
    SELECT (SELECT nullif(name, '{NO_COMPANY}') FROM crm.accounts
            WHERE id = %(account)s AND deleted_at IS NULL) AS company,
        (SELECT subject FROM issues WHERE is_open ORDER BY priority, id DESC LIMIT 1) AS issue,
        coalesce(
            (SELECT p.name FROM issues i JOIN crm.products p ON p.id = i.product_id
             ORDER BY NOT is_open, priority, i.id DESC LIMIT 1),
            (SELECT min(p.name) FROM ({scopes.DEALS_OF_PRODUCTS}) d JOIN crm.products p ON p.id = d.product_id
             WHERE d.contact_id = %(person)s OR d.contact_id IS NULL AND d.account_id = %(account)s)) AS product
"""
