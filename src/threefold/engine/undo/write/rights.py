"""Checks that the writing role has the privileges that a write needs, and names the missing ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final

from threefold.engine.undo.merge import DELETED, INSERTED, UPDATED
from threefold.engine.undo.session import Session
from threefold.engine.undo.tables import Table
from threefold.kernel.errors import Refused
from threefold.kernel.sql_text import identifier

# Locking a row needs UPDATE, and so does the correction of a returned row.
_NEEDED: Final = {
    UPDATED: {"SELECT", "UPDATE"},
    DELETED: {"SELECT", "UPDATE", "INSERT"},
    INSERTED: {"SELECT", "UPDATE", "DELETE"},
}
_ROLE: Final = "SELECT current_user, current_database(), has_database_privilege(current_database(), 'TEMP')"
_OTHER_ROLE: Final = "name another role in [records] dsn (docs/howto/take-back-a-wrong-change.md)"


async def check_rights(session: Session, kinds: Mapping[Table, Collection[str]]) -> None:
    """``kinds``: the changes to take back in each table. Raises Refused."""
    ((role, database, temporary),) = await session.rows(_ROLE)
    needed = _needed(kinds)
    grants = [] if temporary else [f"TEMPORARY ON DATABASE {identifier(database)}"]
    grants += sorted(
        {f"USAGE ON SCHEMA {identifier(each.schema)}" for each in needed if "USAGE" not in each.privileges}
    )
    for table, privileges in needed.items():
        if missing := privileges - table.privileges:
            grants.append(f"{', '.join(sorted(missing))} ON {table.sql}")
    if grants:
        statements = " ".join(f"GRANT {grant} TO {identifier(role)};" for grant in grants)
        more = f", and {len(grants) - 1} more" if len(grants) > 1 else ""
        raise Refused(
            f"role {role} lacks privileges: {grants[0]}{more}",
            hint=f"{_OTHER_ROLE}, or run in database {database}: {statements}",
        )
    if hidden := [table.name for table in needed if table.row_security]:
        raise Refused(
            f"row-level security hides rows of {', '.join(hidden)} from role {role}",
            hint=f"{_OTHER_ROLE}, or run: ALTER ROLE {identifier(role)} BYPASSRLS;",
        )


def _needed(kinds: Mapping[Table, Collection[str]]) -> dict[Table, set[str]]:
    needed: dict[Table, set[str]] = defaultdict(set)
    for table, changes in kinds.items():
        for kind in changes:
            needed[table] |= _NEEDED[kind]
        for key in table.referrers if INSERTED in changes else ():
            needed[key.child].add("SELECT")
    return needed
