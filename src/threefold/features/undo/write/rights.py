"""Checks that the writing role has the privileges that a write needs, and proposes a role that has them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final

from threefold.features.undo.merge import DELETED, INSERTED, UPDATED
from threefold.features.undo.tables import UserTable
from threefold.features.undo.undo_session import LacksPrivileges, UndoSession
from threefold.kernel.output.sql_text import identifier

# Locking a row needs UPDATE, and so does the correction of a returned row.
_NEEDED: Final = {
    UPDATED: {"SELECT", "UPDATE"},
    DELETED: {"SELECT", "UPDATE", "INSERT"},
    INSERTED: {"SELECT", "UPDATE", "DELETE"},
}
_ROLE: Final = """
    SELECT current_user, current_database(), has_database_privilege(current_database(), 'TEMP'), rolreplication
    FROM pg_roles WHERE rolname = current_user"""
# A role that can log in and has all privileges: the tables' owner before others, and a superuser last.
_ABLE_ROLE: Final = """
    WITH needed AS (
        SELECT c.*, privilege FROM unnest($1::oid[], $2::text[]) n (oid, privilege) JOIN pg_class c USING (oid))
    SELECT rolname FROM pg_roles r
    WHERE rolcanlogin AND has_database_privilege(r.oid, current_database(), 'TEMP')
      AND has_database_privilege(r.oid, current_database(), 'CONNECT')
      AND true = ALL (
        SELECT has_table_privilege(r.oid, needed.oid, privilege) AND has_schema_privilege(r.oid, relnamespace, 'USAGE')
           AND (NOT relrowsecurity OR rolsuper OR rolbypassrls
                OR pg_has_role(r.oid, relowner, 'USAGE') AND NOT relforcerowsecurity) FROM needed)
    ORDER BY rolsuper, r.oid NOT IN (SELECT relowner FROM needed), r.oid LIMIT 1"""


async def check_rights(session: UndoSession, kinds: Mapping[UserTable, Collection[str]]) -> None:
    """Raise LacksPrivileges unless the role can take back the changes that ``kinds`` names for each table.

    No GRANT is proposed for a replication role: the password of Threefold's own role is stored, so it must not write.
    """
    ((role, database, temporary, replicates),) = await session.rows(_ROLE)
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
        message = f"role {role} lacks privileges: {grants[0]}{more}"
        remedy = f"run in database {database}: {statements}"
    elif hidden := [table.name for table in needed if table.row_security]:
        message = f"row-level security hides rows of {', '.join(hidden)} from role {role}"
        remedy = f"run: ALTER ROLE {identifier(role)} BYPASSRLS;"
    else:
        return
    raise LacksPrivileges(message, role=await _able_role(session, needed), remedy="" if replicates else remedy)


async def _able_role(session: UndoSession, needed: Mapping[UserTable, set[str]]) -> str:
    """Return the name of a role that can log in and has the ``needed`` privileges, to propose it, or ""."""
    pairs = [(table.oid, privilege) for table, privileges in needed.items() for privilege in privileges]
    return await session.value(_ABLE_ROLE, [oid for oid, _ in pairs], [privilege for _, privilege in pairs]) or ""


def _needed(kinds: Mapping[UserTable, Collection[str]]) -> dict[UserTable, set[str]]:
    """Return the privileges that are needed on each table to take back these kinds of changes.

    Removing created rows also needs SELECT on the tables that reference them.
    """
    needed: dict[UserTable, set[str]] = defaultdict(set)
    for table, changes in kinds.items():
        for kind in changes:
            needed[table] |= _NEEDED[kind]
        for key in table.referrers if INSERTED in changes else ():
            needed[key.child].add("SELECT")
    return needed
