"""What people enter: assumptions and costs. An ``incident`` of None means the plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final
from uuid import UUID

from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.model.crm_errors import Invalid, Stale
from threefold_crm.readiness.damage.assumptions import ASSUMPTIONS, AssumedValue
from threefold_crm.request_context import Connection, Row, Tx

MAX_COSTS: Final = 200  # of one incident, or of the plan


@dataclass(frozen=True, slots=True)
class EnteredAssumptions:
    """The assumptions that were entered for the plan or an incident. ``version`` is 0 before the first change."""

    values: Mapping[str, AssumedValue] = field(default_factory=dict)
    version: int = 0


async def assumptions(connection: Connection, incident: UUID | None) -> EnteredAssumptions:
    cursor = await connection.execute(
        "SELECT entered, version FROM crm.damage_assumptions WHERE incident_id IS NOT DISTINCT FROM %s", [incident]
    )
    row = await cursor.fetchone()
    if row is None:
        return EnteredAssumptions()
    values = {name: AssumedValue(**value) for name, value in row["entered"].items() if name in ASSUMPTIONS}
    return EnteredAssumptions(values, row["version"])


async def set_assumptions(tx: Tx, incident: UUID | None, values: Mapping[str, AssumedValue], version: int) -> None:
    """Replace the entered assumptions. Raises Stale if their current version is not ``version``."""
    cursor = await tx.connection.execute(
        """
        INSERT INTO crm.damage_assumptions AS a (id, incident_id, entered) VALUES (%s, %s, %s)
        ON CONFLICT (incident_id) DO UPDATE
        SET entered = excluded.entered, version = a.version + 1, updated_at = now(), updated_by = crm.acting('user')
        WHERE a.version = %s
        """,
        [tx.new_id(), incident, Jsonb({name: asdict(value) for name, value in values.items()}), version],
    )
    if not cursor.rowcount:
        raise Stale(
            "another person has changed the assumptions",
            hint="reload the page to see them, or save again to replace them with yours",
        )


async def costs(connection: Connection, incident: UUID | None) -> list[Row]:
    """The other costs and the actual costs, oldest first."""
    cursor = await connection.execute(
        "SELECT id, actual, item, label, cents, currency, account_id, product_id FROM crm.damage_costs"
        " WHERE incident_id IS NOT DISTINCT FROM %s ORDER BY created_at, id",
        [incident],
    )
    return await cursor.fetchall()


async def add_cost(tx: Tx, incident: UUID | None, cost: Mapping[str, Any]) -> None:
    """Save a cost for an incident, or for the plan if ``incident`` is None.

    ``cost`` has the columns that `costs` returns, without the id. Raises Invalid at the limit of costs, and for an
    account or a product that does not exist.
    """
    cursor = await tx.connection.execute(
        """
        SELECT (SELECT count(*) FROM crm.damage_costs WHERE incident_id IS NOT DISTINCT FROM %(incident)s) AS costs,
            EXISTS (SELECT FROM crm.accounts WHERE id = %(account_id)s AND deleted_at IS NULL) AS account_id,
            EXISTS (SELECT FROM crm.products WHERE id = %(product_id)s AND deleted_at IS NULL) AS product_id
        """,
        {**cost, "incident": incident},
    )
    found = (await cursor.fetchall())[0]
    if found["costs"] >= MAX_COSTS:
        raise Invalid(f"the limit of {MAX_COSTS} costs is reached", hint="enter several costs as one sum")
    if wrong := {name: "does not exist" for name in ("account_id", "product_id") if cost[name] and not found[name]}:
        raise Invalid("invalid cost", wrong)
    await tx.connection.execute(
        """
        INSERT INTO crm.damage_costs (id, incident_id, actual, item, label, cents, currency, account_id, product_id)
        VALUES (%(id)s, %(incident)s, %(actual)s, %(item)s, %(label)s, %(cents)s, %(currency)s, %(account_id)s,
            %(product_id)s)
        """,
        {**cost, "id": tx.new_id(), "incident": incident},
    )


async def remove_cost(tx: Tx, incident: UUID | None, cost: UUID) -> None:
    cursor = await tx.connection.execute(
        "DELETE FROM crm.damage_costs WHERE id = %s AND incident_id IS NOT DISTINCT FROM %s", [cost, incident]
    )
    if not cursor.rowcount:
        raise NotFound("cost not found", hint="it may have been removed already; reload the page")
