"""The queries with which this CRM feeds an emergency desk."""

from __future__ import annotations

from typing import Final

from threefold.protect.applications.known_applications import Preset, PresetQuery
from threefold_crm.readiness.damage.estimate_inputs import WON_DEALS

# As in the CRM itself, the opt-out of a deleted contact applies to every contact with that address.
_CUSTOMERS: Final = """
SELECT c.id, c.full_name AS name, c.email, c.phone, array_to_string(c.other_phones::text[], ';') AS other_phones,
  c.language, a.name AS company, a.city, a.country,
  c.do_not_contact OR lower(c.email) IN (SELECT lower(email) FROM crm.contacts WHERE do_not_contact AND email <> '')
    AS blocked,
  e.contact_id IS NOT NULL AS erased
FROM crm.contacts c
LEFT JOIN crm.accounts a ON a.id = c.account_id AND a.deleted_at IS NULL
LEFT JOIN crm.erasures e ON e.contact_id = c.id
WHERE c.deleted_at IS NULL OR e.contact_id IS NOT NULL"""
# A deal without a contact counts for the first contact of its account.
_ORDERS: Final = f"""
SELECT d.id, coalesce(d.contact_id::text, c.first_id) AS customer_id, d.value_cents / 100.0 AS amount, d.currency,
  d.won_on AS date
FROM ({WON_DEALS}) d
LEFT JOIN (SELECT account_id, min(id::text) AS first_id FROM crm.contacts WHERE deleted_at IS NULL GROUP BY 1) c
  ON c.account_id = d.account_id"""  # noqa: S608 - a constant
_TABLES: Final = ("contacts", "accounts", "deals", "erasures", "migrations")
PRESET: Final = Preset(
    name="the included CRM",
    evidence="run",
    source="its migrations",
    tables=_TABLES,
    files=(),
    customers=(PresetQuery(_TABLES, _CUSTOMERS, {"c.other_phones": "contacts"}),),
    orders=(PresetQuery(_TABLES, _ORDERS),),
)
