"""Chooses the queries that feed the desk: those of the settings, of the application's preset, or of our own CRM."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.output.sql_text import identifier
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.protect.applications.known_applications import Preset, PresetQuery
from threefold.protect.applications.recognition import application_in

SESSION: Final = "desk feed by threefold"  # a name that begins with ours would wake an idle leader
_EXAMPLE: Final = 'customers = "SELECT id, name, email, phone FROM customers"'
_SCHEMAS: Final = """
SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND relname = ANY(%s) GROUP BY 1 HAVING count(*) = %s ORDER BY 1
"""


@dataclass(frozen=True, slots=True)
class Queries:
    """The queries of a feed. ``orders`` is "" if there is none. ``origin`` says where ``customers`` comes from."""

    database: str
    origin: str
    customers: str
    orders: str


async def choose_queries(
    dsn: str, database: str, customers: str | None, orders: str | None, of_crm: Callable[[], Preset] | None
) -> Queries:
    """Complete the queries of the settings with those of the database's application.

    ``of_crm`` loads the preset of the included CRM, if that is installed. Raises BadInput, Unavailable.
    """
    async with read_only_session(dsn, dbname=database, application_name=SESSION) as sql:
        application = await application_in(sql, database)
        preset = application.preset if application else None
        if preset is None and of_crm is not None:
            preset = of_crm()
        origin = "the settings"
        if preset and not customers:
            origin = f"the preset for {preset.name}"
            customers = await _first_that_fits(sql, preset.customers)
        if preset and orders is None:
            orders = await _first_that_fits(sql, preset.orders)
    if not customers:
        raise BadInput(
            f"no preset has a query for the customers in the database {database}",
            hint="add your own to the settings, as docs/reference/desk.md describes:\n"
            f'  [desk]\n  database = "{database}"\n  {_EXAMPLE}',
        )
    return Queries(database, origin, customers, (orders or "").strip())


async def _first_that_fits(sql: SqlLink, candidates: Sequence[PresetQuery]) -> str:
    """Return the first query whose tables exist, for their schema; "" if there is none. Raises BadInput."""
    for each in candidates:
        schemas = [row["nspname"] for row in await sql.rows(_SCHEMAS, list(each.tables), len(each.tables))]
        if "public" in schemas:
            schemas = ["public"]
        if len(schemas) > 1:  # such as the workspaces of several companies
            raise BadInput(
                f"several schemas have the application's tables: {', '.join(schemas[:5])}",
                hint="set customers and orders in [desk] for one of them: docs/reference/desk.md",
            )
        if schemas:
            return each.query.replace("{schema}", identifier(schemas[0]))
    return ""
