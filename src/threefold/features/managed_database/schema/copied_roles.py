"""Copies roles, their memberships and their settings. Passwords come from the settings: providers hide them.

No copied role becomes a superuser or may replicate. Roles of the copy's server that have one of these rights are its
own, and are never changed. CREATEROLE is copied only to version 16 or newer: before, it allows a role to give itself
access to the server's host.
"""

from __future__ import annotations

from typing import Any, Final

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.output.sql_text import identifier, literal, setting_list

_MARK: Final = "copied by threefold source"
_PROVIDER: Final = "^(rds_|rds[a-z]*admin$|cloudsql|alloydb|azure_|azuresu$|neon_|cloud_admin$|supabase_|_aiven)"
_HOST_ACCESS: Final = {"pg_execute_server_program", "pg_read_server_files", "pg_write_server_files"}
_ROLES: Final = f"""
SELECT rolname AS name, rolsuper OR rolreplication AS privileged, provider, rolcanlogin AND NOT provider AS login,
  shobj_description(oid, 'pg_authid') = '{_MARK}' AS copied, rolcreaterole AND NOT provider AS creates_roles,
  format('%sLOGIN %sINHERIT %sCREATEDB %sBYPASSRLS CONNECTION LIMIT %s VALID UNTIL %L',
    CASE WHEN provider OR NOT rolcanlogin THEN 'NO' END, CASE WHEN NOT rolinherit THEN 'NO' END,
    CASE WHEN NOT rolcreatedb THEN 'NO' END, CASE WHEN NOT rolbypassrls THEN 'NO' END, rolconnlimit,
    coalesce(rolvaliduntil, 'infinity')) AS options
FROM pg_roles, LATERAL (SELECT rolname ~ '{_PROVIDER}') p(provider) WHERE rolname !~ '^pg_' ORDER BY 1"""
# Since version 16, a membership may give neither the role's rights nor SET ROLE.
_MEMBERSHIPS: Final = """
SELECT pg_get_userbyid(roleid) AS role, pg_get_userbyid(member) AS member,
  bool_or(coalesce((to_jsonb(m) -> 'inherit_option')::bool, r.rolinherit)) AS inherits,
  bool_or(coalesce((to_jsonb(m) -> 'set_option')::bool, true)) AS may_set
FROM pg_auth_members m JOIN pg_roles r ON r.oid = member GROUP BY 1, 2"""
# A setting for the database overrides the one for all databases.
_SETTINGS: Final = """
SELECT coalesce(rolname, '') AS role, option_name AS name, option_value AS value
FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole, pg_options_to_table(setconfig)
WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
  AND NOT EXISTS (SELECT FROM pg_settings WHERE name = option_name AND context <> 'user')
  AND option_name !~ '^synchronous_commit$|tablespace|_libraries$'
  AND (option_name <> 'default_transaction_read_only' OR (setrole <> 0 AND option_value IN ('on', 'true')))
ORDER BY setdatabase"""


async def read(session: SourceSession) -> dict[str, Any]:
    """Return a server's roles by name, each as a row of `_ROLES`, without PostgreSQL's predefined ones."""
    return {row.name: row for row in await session.rows(_ROLES)}


async def update(source: SourceSession, copy: SourceSession, config: SourceConfig) -> None:
    """Give the copy's server the source's roles with their options, memberships and settings, in one transaction.

    A copied role that the source has dropped stays, but loses its login.
    """
    want, have = await read(source), await read(copy)
    own = {name for name, role in have.items() if role.privileged}
    managed = set(want) - own
    async with copy.transaction():
        for name in sorted(managed):
            if name not in have:
                await copy.rows(f"CREATE ROLE {identifier(name)}; COMMENT ON ROLE {identifier(name)} IS '{_MARK}'")
            if name not in have or have[name].options != want[name].options:
                await copy.rows(f"ALTER ROLE {identifier(name)} {want[name].options}")
            creates_roles = want[name].creates_roles and copy.info.server_version >= 160000
            if creates_roles != (name in have and have[name].creates_roles):
                await copy.rows(f"ALTER ROLE {identifier(name)} {'' if creates_roles else 'NO'}CREATEROLE")
        for name, role in have.items():
            if role.copied and role.login and name not in want and name not in own:
                await copy.rows(f"ALTER ROLE {identifier(name)} NOLOGIN")
        await _update_memberships(source, copy, managed, own | _HOST_ACCESS)
        await _update_settings(source, copy, managed | {""})
        await set_passwords(copy, config)


async def set_passwords(copy: SourceSession, config: SourceConfig) -> list[str]:
    """Give the roles on the copy's server their passwords from the settings, and return the names of those roles.

    Only a SCRAM verifier is sent. A role that is a superuser or may replicate keeps its password.
    """
    roles = await read(copy)
    names = [name for name in config.passwords if name in roles and not roles[name].privileged]
    for name in names:
        verifier = copy.pgconn.encrypt_password(config.passwords[name].encode(), name.encode(), b"scram-sha-256")
        await copy.rows(f"ALTER ROLE {identifier(name)} PASSWORD {literal(verifier.decode())}")
    return names


async def _update_memberships(
    source: SourceSession, copy: SourceSession, managed: set[str], withheld: set[str]
) -> None:
    """Grant and revoke roles so that the ``managed`` ones have the source's memberships, except in ``withheld``."""
    want, have = [
        {row for row in await session.rows(_MEMBERSHIPS) if row.member in managed and row.role not in withheld}
        for session in (source, copy)
    ]
    for row in have - want:
        await copy.rows(f"REVOKE {identifier(row.role)} FROM {identifier(row.member)}")
    for row in want - have:
        options = f" WITH INHERIT {row.inherits}, SET {row.may_set}" if copy.info.server_version >= 160000 else ""
        await copy.attempt(f"GRANT {identifier(row.role)} TO {identifier(row.member)}{options}")


async def _update_settings(source: SourceSession, copy: SourceSession, managed: set[str]) -> None:
    """Give the ``managed`` roles the settings that they have on the source, for the copy's database only.

    The name "" selects the settings of the database itself.
    """
    want, have = [
        {(row.role, row.name): row.value for row in await session.rows(_SETTINGS) if row.role in managed}
        for session in (source, copy)
    ]
    database = f"DATABASE {identifier(copy.info.dbname)}"
    for role, name in {key for key, _ in want.items() ^ have.items()}:
        alter = f"ALTER ROLE {identifier(role)} IN {database}" if role else f"ALTER {database}"
        value = want.get((role, name))
        if value is None:
            await copy.rows(f"{alter} RESET {identifier(name)}")
        else:  # fails for a setting that only the provider's PostgreSQL has
            values = (setting_list(value) or [""]) if name == "search_path" else [value]
            await copy.attempt(f"{alter} SET {identifier(name)} = {', '.join(map(literal, values))}")
