"""Whom an incident affects: the stored scope, and SQL for its contacts and accounts.

A contact is affected if every filled condition applies:

- **product**: the contact has an issue about it, or a deal that is not lost and names it. A deal has no product field,
  so its name must contain the product's name or SKU. A deal without a contact counts for all contacts of its account.
- **country, city**: of the contact's account, or of an account that the contact is affiliated with.
- **open issues**: the contact has one; with products, about one of these.

The statements take `Scope.parameters`, whose names begin with ``scope_``.
"""
# ruff: noqa: S608 - statements are built from constants of this file

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from threefold_crm.request_context import Connection, Tx


@dataclass(frozen=True, slots=True)
class Scope:
    products: tuple[UUID, ...] = ()
    countries: tuple[str, ...] = ()  # ISO codes in upper case
    cities: tuple[str, ...] = ()
    open_issues: bool = False

    @property
    def is_everyone(self) -> bool:
        return self == Scope()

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
    def from_record(cls, record: Mapping[str, Any]) -> Scope:
        products = tuple(UUID(str(each)) for each in record["products"])
        return cls(products, tuple(record["countries"]), tuple(record["cities"]), record["open_issues"])


async def scope_of(connection: Connection, incident_id: UUID) -> Scope:
    """The scope of an incident. Until one is saved, the incident affects everyone."""
    cursor = await connection.execute("SELECT * FROM crm.incident_scopes WHERE incident_id = %s", [incident_id])
    row = await cursor.fetchone()
    return Scope.from_record(row) if row else Scope()


async def save(tx: Tx, incident_id: UUID, scope: Scope) -> None:
    await tx.connection.execute(_SAVE, scope.parameters | {"incident": incident_id, "open": scope.open_issues})


async def describe(connection: Connection, scope: Scope) -> str:
    """The scope in words, such as "customers in DE with an open issue"."""
    if scope.is_everyone:
        return "all customers"
    words = ["customers"]
    if scope.products:
        cursor = await connection.execute(_PRODUCT_NAMES, scope.parameters)
        words.append("of " + (" or ".join(row["name"] for row in await cursor.fetchall()) or "a deleted product"))
    words += ["in " + " or ".join(places) for places in (scope.cities, scope.countries) if places]
    return " ".join([*words, "with an open issue"] if scope.open_issues else words)


def contacts_sql(scope: Scope) -> str:
    """A SELECT of ``id`` and ``account_id`` of the affected contacts, each once, without deleted and erased ones."""
    return f"SELECT c.id, c.account_id FROM crm.contacts c WHERE {EXISTING} AND {contact_condition(scope)}"


def contact_condition(scope: Scope) -> str:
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


def accounts_sql(scope: Scope) -> str:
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


def _place(scope: Scope) -> str:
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
