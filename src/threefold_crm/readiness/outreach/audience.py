"""Who gets a message, in which wave, and who is left out. The database does the work, so memory stays flat.

The stored scope says whom an incident affects. A contact is affected if every filled condition applies:

- **product**: the contact has an issue about it, or a deal that is not lost and names it. A deal has no product field,
  so its name must contain the product's name or SKU. A deal without a contact counts for all contacts of its account.
- **country, city**: of the contact's account, or of an account that the contact is affiliated with.
- **open issues**: the contact has one; with products, about one of these.

The statements take `IncidentScope.parameters`, whose names begin with ``scope_``.

A message goes to the contacts in its scope, and to those who got an earlier message of the incident: a customer whose
issue was closed meanwhile still gets the all-clear. Of several contacts with one address, the one in the earliest wave
gets it. The queue checks each recipient again before it sends (mail_out/outreach_mail.py).
"""
# ruff: noqa: S608 - statements are built from constants of this file
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from threefold_crm.mail_out import attempts, outreach_mail
from threefold_crm.model.record_types import NO_COMPANY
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
    attempts.OPTED_OUT: "opted_out",
    attempts.NO_ADDRESS: "no_address",
    attempts.SAME_ADDRESS: "same_address",
}


@dataclass(frozen=True, slots=True)
class IncidentScope:
    products: tuple[UUID, ...] = ()
    countries: tuple[str, ...] = ()  # ISO codes in upper case
    cities: tuple[str, ...] = ()
    open_issues: bool = False

    @property
    def is_everyone(self) -> bool:
        return self == IncidentScope()

    @property
    def parameters(self) -> dict[str, Any]:
        return {
            "scope_products": list(self.products),
            "scope_countries": list(self.countries),
            "scope_cities": list(self.cities),
        }

    def as_record(self) -> dict[str, Any]:
        lists = {name: [str(each) for each in getattr(self, name)] for name in ("products", "countries", "cities")}
        return lists | {"open_issues": self.open_issues}

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> IncidentScope:
        products = tuple(UUID(str(each)) for each in record["products"])
        return cls(products, tuple(record["countries"]), tuple(record["cities"]), record["open_issues"])


async def scope_of(connection: Connection, incident_id: UUID) -> IncidentScope:
    """The scope of an incident. Until one is saved, the incident affects everyone."""
    cursor = await connection.execute("SELECT * FROM crm.incident_scopes WHERE incident_id = %s", [incident_id])
    row = await cursor.fetchone()
    return IncidentScope.from_record(row) if row else IncidentScope()


async def save_scope(tx: Tx, incident_id: UUID, scope: IncidentScope) -> None:
    await tx.connection.execute(_SAVE, scope.parameters | {"incident": incident_id, "open": scope.open_issues})


async def describe_scope(connection: Connection, scope: IncidentScope) -> str:
    """The scope in words, such as "customers in DE with an open issue"."""
    if scope.is_everyone:
        return "all customers"
    words = ["customers"]
    if scope.products:
        cursor = await connection.execute(_PRODUCT_NAMES, scope.parameters)
        words.append("of " + (" or ".join(row["name"] for row in await cursor.fetchall()) or "a deleted product"))
    words += ["in " + " or ".join(places) for places in (scope.cities, scope.countries) if places]
    return " ".join([*words, "with an open issue"] if scope.open_issues else words)


def contacts_sql(scope: IncidentScope) -> str:
    """A SELECT of ``id`` and ``account_id`` of the affected contacts, each once, without deleted and erased ones."""
    return f"SELECT c.id, c.account_id FROM crm.contacts c WHERE {EXISTING} AND {contact_condition(scope)}"


def contact_condition(scope: IncidentScope) -> str:
    """The condition that the contact ``c`` is in the scope."""
    conditions = []
    if scope.open_issues:
        about = f" AND {_ABOUT_PRODUCT}" if scope.products else ""
        conditions.append(f"c.id IN (SELECT contact_id FROM ({ISSUES}) i WHERE is_open{about})")
    elif scope.products:
        conditions.append(f"c.id IN ({_CONTACTS_OF_PRODUCTS})")
    if place := _place(scope):
        conditions.append(f"c.id IN ({_CONTACTS_IN_PLACE.format(place=place)})")
    return " AND ".join(conditions) or "true"


def accounts_sql(scope: IncidentScope) -> str:
    """A SELECT of the ``id`` of the affected accounts, each once. An account needs no contact to be affected."""
    conditions = ["a.deleted_at IS NULL", *filter(None, [_place(scope)])]
    if scope.open_issues or scope.products:
        which = " AND ".join(["is_open"] * scope.open_issues + [_ABOUT_PRODUCT] * bool(scope.products))
        deals = "" if scope.open_issues else f" UNION ALL SELECT account_id FROM ({DEALS_OF_PRODUCTS}) d"
        conditions.append(
            f"a.id IN (SELECT coalesce(i.account_id, c.account_id) FROM ({ISSUES}) i"
            f" LEFT JOIN crm.contacts c ON c.id = i.contact_id WHERE {which}{deals})"
        )
    return f"SELECT a.id FROM crm.accounts a WHERE {' AND '.join(conditions)}"


def _place(scope: IncidentScope) -> str:
    """The condition that the account ``a`` is in one of the places; empty if the scope names none."""
    return " AND ".join([_COUNTRY] * bool(scope.countries) + [_CITY] * bool(scope.cities))


EXISTING: Final = "c.deleted_at IS NULL AND NOT EXISTS (SELECT FROM crm.erasures e WHERE e.contact_id = c.id)"
ISSUES: Final = """
    SELECT id, contact_id, account_id, product_id, subject, priority, status IN ('new', 'open', 'waiting') AS is_open
    FROM crm.queries WHERE deleted_at IS NULL
    UNION ALL SELECT id, contact_id, account_id, product_id, subject, priority,
                     status IN ('new', 'assigned', 'in progress', 'waiting')
    FROM crm.requests WHERE deleted_at IS NULL
"""
# The condition that the deal ``d`` names the product ``p`` in whole words.
DEAL_NAMES_PRODUCT: Final = """(
    position(' ' || nullif(trim(crm.plain(p.name)), '') || ' ' IN ' ' || crm.plain(d.name) || ' ') > 0
    OR position(' ' || nullif(trim(crm.plain(p.sku)), '') || ' ' IN ' ' || crm.plain(d.name) || ' ') > 0)
"""
DEALS_OF_PRODUCTS: Final = f"""
    SELECT d.id, d.contact_id, d.account_id, p.id AS product_id FROM crm.deals d JOIN crm.products p
        ON p.id = ANY(%(scope_products)s::uuid[]) AND {DEAL_NAMES_PRODUCT}
    WHERE d.deleted_at IS NULL AND d.stage <> 'lost'
"""
_ABOUT_PRODUCT: Final = "product_id = ANY(%(scope_products)s::uuid[])"
_CONTACTS_OF_PRODUCTS: Final = f"""
    WITH named AS ({DEALS_OF_PRODUCTS})
    SELECT contact_id FROM ({ISSUES}) i WHERE {_ABOUT_PRODUCT}
    UNION ALL SELECT contact_id FROM named WHERE contact_id IS NOT NULL
    UNION ALL SELECT m.id FROM named JOIN crm.contacts m USING (account_id) WHERE named.contact_id IS NULL
"""
_COUNTRY: Final = "upper(a.country) = ANY(%(scope_countries)s::text[])"
_CITY: Final = "crm.bare(a.city) IN (SELECT crm.bare(city) FROM unnest(%(scope_cities)s::text[]) city)"
_CONTACTS_IN_PLACE: Final = """
    WITH placed AS (SELECT a.id AS account_id FROM crm.accounts a WHERE a.deleted_at IS NULL AND {place})
    SELECT m.id FROM crm.contacts m JOIN placed USING (account_id)
    UNION ALL SELECT f.contact_id FROM crm.affiliations f JOIN placed USING (account_id) WHERE f.deleted_at IS NULL
"""
_PRODUCT_NAMES: Final = "SELECT name FROM crm.products WHERE id = ANY(%(scope_products)s::uuid[]) ORDER BY name"
_SAVE: Final = """
    INSERT INTO crm.incident_scopes (incident_id, products, countries, cities, open_issues)
    VALUES (%(incident)s, %(scope_products)s, %(scope_countries)s, %(scope_cities)s, %(open)s)
    ON CONFLICT (incident_id) DO UPDATE SET (products, countries, cities, open_issues, updated_at, updated_by)
        = (excluded.products, excluded.countries, excluded.cities, excluded.open_issues, now(), excluded.updated_by)
"""


@dataclass(frozen=True, slots=True)
class Audience:
    """The contacts that one message of an incident is for, as an SQL query.

    ``number`` is the number of the message within its incident. A message with this number need not exist yet.
    """

    scope: IncidentScope
    incident_id: UUID | None = None
    number: int = 0

    @property
    def parameters(self) -> dict[str, Any]:
        return self.scope.parameters | {"incident": self.incident_id, "number": self.number}

    @property
    def sql(self) -> str:
        """A SELECT of ``id``, ``language``, ``wave`` and ``left_out`` of each affected contact."""
        chosen = f"c.id IN (SELECT id FROM ({contacts_sql(self.scope)}) s UNION ALL TABLE told)"
        return _AUDIENCE.format(chosen="true" if self.scope.is_everyone else chosen)


@dataclass(frozen=True, slots=True)
class AudiencePreview:
    """The numbers of an audience, which are shown before a message starts.

    ``counts`` has ``affected`` and its parts. ``waves`` and ``languages`` are about the contacts that will be told.
    ``languages`` has, for each language as the contacts have it, their number and one of them from the earliest wave.
    """

    counts: dict[str, int]
    waves: dict[int, int]
    languages: dict[str, tuple[int, UUID]]


async def preview(connection: Connection, audience: Audience) -> AudiencePreview:
    statement = (
        f'SELECT wave, language, left_out, count(*) AS contacts, min(id::text COLLATE "C")::uuid AS example'
        f" FROM ({audience.sql}) a GROUP BY wave, language, left_out ORDER BY wave, example"
    )
    found = AudiencePreview(dict.fromkeys(["affected", *_COUNTED.values()], 0), dict.fromkeys(WAVES, 0), {})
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
    counts = (await preview(connection, Audience(IncidentScope()))).counts
    return {name: count for name, count in counts.items() if name != "already_told"}


async def write_recipients(tx: Tx, message: Row) -> None:
    """Replace the recipients that have no e-mail yet by those of the message's scope."""
    audience = Audience(IncidentScope.from_record(message["scope"]), message["incident_id"], message["number"])
    values = audience.parameters | {"message": message["id"]}
    await tx.connection.execute("SET LOCAL statement_timeout = '10min'")
    await tx.connection.execute(_HASH_JOINS)
    await tx.connection.execute(_REMOVE_UNTOLD, values)
    await tx.connection.execute(_INSERT.format(audience=audience.sql).encode(), values, prepare=False)
    await tx.connection.execute("ANALYZE (SKIP_LOCKED) crm.outreach_recipients")


async def replace_lost_recipients(tx: Tx, message: UUID) -> bool:
    """Take up contacts whose address has got nothing: the contact that was chosen for it is deleted or has another."""
    return bool((await tx.connection.execute(_REPLACE_LOST, {"message": message})).rowcount)


async def values_for(connection: Connection, person: Row, scope: IncidentScope) -> Row:
    """The ``company``, ``product`` and ``issue`` of a contact, each None if it has none."""
    values = scope.parameters | {"person": person["id"], "account": person["account_id"]}
    return (await (await connection.execute(_VALUES, values)).fetchall())[0]


# Right after an import the statistics are old, and the planner would repeat whole scans for each contact.
_HASH_JOINS: Final = "SET LOCAL enable_nestloop = off"
_WITHDRAWN: Final = f"(m.state = 'cancelled' AND m.error = '{attempts.STOPPED}' AND NOT m.in_doubt)"
_AUDIENCE: Final = f"""
    WITH RECURSIVE told (id) AS (
        SELECT m.contact_id FROM crm.outreach_messages o JOIN crm.outgoing_mail m ON m.outreach_id = o.id
        WHERE o.incident_id = %(incident)s AND o.number < %(number)s AND {outreach_mail.TOLD}
        UNION SELECT kept_id FROM told JOIN crm.merges ON dropped_id = told.id WHERE undone_at IS NULL
    ), earlier_waves AS (
        SELECT id, min(wave) AS wave FROM (
            SELECT contact_id AS id, least(priority, 2) AS wave FROM ({ISSUES}) i WHERE is_open
            UNION ALL SELECT coalesce(d.contact_id, c.id), 2 FROM crm.deals d
                LEFT JOIN crm.contacts c ON d.contact_id IS NULL AND c.account_id = d.account_id
                WHERE d.deleted_at IS NULL AND d.stage NOT IN ('won', 'lost')
        ) w GROUP BY id
    ), affected AS MATERIALIZED (
        SELECT c.id, c.language, lower(c.email) COLLATE "C" AS address, coalesce(w.wave, 3) AS wave,
               {outreach_mail.LEFT_OUT} AS left_out
        FROM crm.contacts c LEFT JOIN earlier_waves w USING (id) WHERE {EXISTING} AND {{chosen}}
    ), queued AS (
        SELECT m.contact_id AS id, lower(m.to_address) COLLATE "C" AS address
        FROM crm.outreach_messages o JOIN crm.outgoing_mail m ON m.outreach_id = o.id
        WHERE o.incident_id = %(incident)s AND o.number = %(number)s AND NOT {_WITHDRAWN}
    )
    SELECT id, language, wave, CASE
        WHEN q.id IS NOT NULL THEN '{_ALREADY}' WHEN left_out <> '' THEN left_out
        WHEN t.address IS NOT NULL OR row_number() OVER (PARTITION BY address ORDER BY wave, id) > 1
            THEN '{attempts.SAME_ADDRESS}'
        ELSE '' END AS left_out
    FROM affected LEFT JOIN (SELECT DISTINCT id FROM queued) q USING (id)
        LEFT JOIN (SELECT DISTINCT address FROM queued) t USING (address)
"""
_REMOVE_UNTOLD: Final = f"""
    WITH withdrawn AS (DELETE FROM crm.outgoing_mail m WHERE outreach_id = %(message)s AND {_WITHDRAWN} RETURNING id)
    DELETE FROM crm.outreach_recipients WHERE message_id = %(message)s
        AND (mail_id IS NULL AND left_out <> '{attempts.ERASED}' OR mail_id IN (TABLE withdrawn))
"""
_INSERT: Final = f"""
    INSERT INTO crm.outreach_recipients (message_id, wave, contact_id, left_out)
    SELECT %(message)s, wave, id, left_out FROM ({{audience}}) a WHERE left_out <> '{_ALREADY}' ORDER BY id
    ON CONFLICT DO NOTHING
"""
# Subqueries and no joins, so that each row takes two lookups in indexes, whatever the statistics say.
_REPLACE_LOST: Final = f"""
    UPDATE crm.outreach_recipients r SET left_out = ''
    WHERE r.message_id = %(message)s AND r.left_out = '{attempts.SAME_ADDRESS}' AND (
        SELECT c.deleted_at IS NULL AND NOT EXISTS (
            SELECT FROM crm.outgoing_mail m WHERE outreach_id = %(message)s AND lower(to_address) = lower(c.email)
              AND ({outreach_mail.TOLD}
                   OR m.error NOT IN ('{attempts.DELETED}', '{attempts.MERGED}', '{attempts.NO_ADDRESS}')))
        FROM crm.contacts c WHERE c.id = r.contact_id)
"""
# With products in the scope, the issue and the product are among these.
_VALUES: Final = f"""
    WITH issues AS (
        SELECT * FROM ({ISSUES}) i WHERE contact_id = %(person)s
          AND (%(scope_products)s::uuid[] = '{{}}' OR product_id = ANY(%(scope_products)s::uuid[])))
    SELECT (SELECT nullif(name, '{NO_COMPANY}') FROM crm.accounts
            WHERE id = %(account)s AND deleted_at IS NULL) AS company,
        (SELECT subject FROM issues WHERE is_open ORDER BY priority, id DESC LIMIT 1) AS issue,
        coalesce(
            (SELECT p.name FROM issues i JOIN crm.products p ON p.id = i.product_id
             ORDER BY NOT is_open, priority, i.id DESC LIMIT 1),
            (SELECT min(p.name) FROM ({DEALS_OF_PRODUCTS}) d JOIN crm.products p ON p.id = d.product_id
             WHERE d.contact_id = %(person)s OR d.contact_id IS NULL AND d.account_id = %(account)s)) AS product
"""
