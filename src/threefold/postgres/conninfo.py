"""Validates the primary's connection string (``system.dsn``) and adds timeouts to it.

The string may contain a password, so no error message quotes any part of it. With a misplaced quote or ``@``, libpq
parses a part of the password as the host or port, and libpq's own messages would print that.
"""

from __future__ import annotations

from functools import lru_cache

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.errors import BadInput

# The kernel ends a connection whose peer acknowledges nothing for 10 s: tcp_user_timeout is for data that was sent, the
# keepalives are for an idle connection, which ends at the latest 13 s after the last packet. The kernel of a stopped
# process acknowledges both; liveness.py and sql.py detect that case. `connect_timeout` applies to each host of the DSN.
_LIVENESS = {
    "connect_timeout": "10",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "4",
    "tcp_user_timeout": "10000",
}


@lru_cache(maxsize=1024)  # parsing takes as long as a request to a store, and each connection needs it
def checked_conninfo(dsn: str, **more: str) -> str:
    """Validate a connection string, and return it with the parameters ``more`` and with default timeouts.

    The timeouts of `_LIVENESS` are added where ``dsn`` does not set them. Raises BadInput if ``dsn`` is malformed.
    """
    try:
        given = {name: str(value) for name, value in conninfo_to_dict(dsn).items() if value is not None}
    except psycopg.ProgrammingError:
        raise _malformed() from None
    ports = given.get("port", "").split(",")
    if "@" in given.get("host", "") or not all(port == "" or port.isdecimal() for port in ports):
        raise _malformed()
    return make_conninfo(**{**_LIVENESS, **given, **more})


def _malformed() -> BadInput:
    """Build the error for an invalid connection string. It quotes no part of the string, which may have a password."""
    return BadInput(
        "system.dsn is not a connection string",
        hint='write one like "host=db.example user=threefold dbname=postgres"; values with spaces need single quotes, '
        "and in a URI the characters @ : / % of a password are percent-encoded",
    )


def database_name(dsn: str) -> str:
    """Return the database that a connection string names, which by default is the name of its role.

    Returns "" if it names neither. Raises BadInput if the string is malformed.
    """
    parameters = conninfo_to_dict(checked_conninfo(dsn))
    return str(parameters.get("dbname") or parameters.get("user") or "")
