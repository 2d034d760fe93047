"""Remembers the values of synchronous_commit that `up --admin` has replaced, for `down --release`. Pure.

They are a setting of Threefold's role, which only a superuser can change. So they reach a recovered or upgraded server
too, and are in no dump of an application's database.

A session keeps the value that its role or database had at its login, whatever is reloaded. So it has to end.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.kernel.output.sql_text import literal
from threefold.protect.primary.primary_facts import Override

LEVEL: Final = "synchronous_commit"
RECORD: Final = "threefold.former_levels"
LOGIN_S: Final = 1.0  # a login that is under way during the change may still get the former value
READ_RECORD: Final = f"""
SELECT option_value FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole, pg_options_to_table(setconfig)
WHERE rolname = %s AND setdatabase = 0 AND option_name = '{RECORD}'
"""  # noqa: S608 - a constant
OVERRIDES: Final = f"""
SELECT rolname AS role, datname AS database, option_value AS value,
       extract(epoch FROM clock_timestamp())::float8 + {LOGIN_S} AS until
FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase,
     pg_options_to_table(setconfig)
WHERE option_name = '{LEVEL}'
"""  # noqa: S608 - a constant
OF_SERVER: Final = f"""
SELECT (SELECT setting FROM pg_file_settings WHERE name = '{LEVEL}' AND sourcefile ~ '/postgresql[.]auto[.]conf$'
        ORDER BY seqno DESC LIMIT 1) AS value
"""  # noqa: S608 - a constant
# Whether a role and a database still exist, and have no newer value. NULL stands for all.
IS_VACANT: Final = f"""
SELECT 1 FROM (SELECT %s::name AS role, %s::name AS database) wanted
WHERE (role IS NULL OR role IN (SELECT rolname FROM pg_roles))
  AND (database IS NULL OR database IN (SELECT datname FROM pg_database))
  AND NOT EXISTS (SELECT FROM ({OVERRIDES}) o
                  WHERE (o.role, o.database) IS NOT DISTINCT FROM (wanted.role, wanted.database))
"""  # noqa: S608 - a constant
# Lists the sessions that have a former value, and ends those that are between two transactions.
END_SESSIONS: Final = """
SELECT pid, usename, CASE WHEN state IN ('idle', 'disabled') THEN pg_terminate_backend(pid) END FROM pg_stat_activity
WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() AND usename <> %s AND EXISTS (
    SELECT FROM json_to_recordset(%s::json) AS former(role name, database name, until float8)
    WHERE coalesce(role = usename, true) AND coalesce(database = datname, true)
      AND extract(epoch FROM backend_start) < until)
"""


@dataclass(frozen=True, slots=True)
class FormerLevel:
    """A replaced value. Sessions that began before ``until``, in seconds since 1970 on the server, still have it.

    None as ``role`` or ``database`` stands for all. For the server's own value, None means that ALTER SYSTEM had none.
    """

    value: str | None
    role: str | None = None
    database: str | None = None
    until: float = 0.0
    is_of_server: bool = False

    @property
    def override(self) -> Override:
        return Override(self.database, self.role, LEVEL, self.value or "")

    @property
    def restoration(self) -> str:
        """Return the statement that puts the value back."""
        target = "SYSTEM" if self.is_of_server else self.override.target
        return f"ALTER {target} SET {LEVEL} = {'DEFAULT' if self.value is None else literal(self.value)};"
