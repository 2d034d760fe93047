"""Connection strings from a standby to the primary that it follows, and from this process to the standby.

The password is in a file next to the data folder that only PostgreSQL can read. In ``postgresql.auto.conf`` it would be
copied into every snapshot of the standby, and it would remain there after the role's password was changed.
"""

from __future__ import annotations

import os
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.disk.atomic_file import Owner, replace_file
from threefold.postgres.binaries import ServerAccount
from threefold.postgres.conninfo import checked_conninfo
from threefold.recover.postgresql_conf import own_rules

_WILDCARD_ADDRESSES = {"0.0.0.0", "*", "::"}  # noqa: S104 - what others listen on
# Parameters for clients that a walreceiver does not use.
_NOT_FOR_WALRECEIVER = (
    "password",
    "passfile",
    "dbname",
    "replication",
    "fallback_application_name",
    "target_session_attrs",
)
_NOT_FOR_OWN_CONNECTION = (
    "hostaddr",
    "target_session_attrs",
    "load_balance_hosts",
    "passfile",
    "service",
    "channel_binding",
    # libpq refuses sslrootcert=system and sslnegotiation=direct with the sslmode of this connection.
    "sslrootcert",
    "sslnegotiation",
)
# The standby has the primary's settings. A hot standby refuses every serializable query.
_OWN_OPTIONS = r"-c default_transaction_isolation=read\ committed -c statement_timeout=0 -c idle_session_timeout=0"


def application_name(site: str) -> str:
    """Return the application_name with which a site's standby streams from the primary.

    It must differ from the name that commits wait for.
    """
    return f"threefold_standby_{site}"


def primary_conninfo(conninfo: str, *, site: str, passfile: Path, owner: ServerAccount) -> str:
    """Build the primary_conninfo with which the standby streams from the primary at ``conninfo``.

    The password is not in the result: it is written to ``passfile``, for the user ``owner``. Raises BadInput.
    """
    given = _parts(checked_conninfo(conninfo))
    password = given.get("password")
    more = {"application_name": application_name(site)}
    if password is not None:
        _write_passfile(passfile, password, owner)
        more["passfile"] = str(passfile)
    kept = {name: value for name, value in given.items() if name not in _NOT_FOR_WALRECEIVER}
    return make_conninfo(**{"connect_timeout": "5", **kept, **more})


def own_conninfo(login: str, *, host: str, port: int) -> str:
    """Build the connection string with which this process queries the standby, as the role of ``login``."""
    given = {
        name: value for name, value in _parts(checked_conninfo(login)).items() if name not in _NOT_FOR_OWN_CONNECTION
    }
    address = "127.0.0.1" if not host or host in _WILDCARD_ADDRESSES else host
    own = {"host": address, "port": str(port), "sslmode": "prefer", "application_name": "threefold standby"}
    own["options"] = f"{given.get('options', '')} {_OWN_OPTIONS}".lstrip()
    return make_conninfo(**{**given, **own, "connect_timeout": "5"})


def hba_lines(login: str) -> str:
    """Return the lines of pg_hba.conf that let the role of the connection string ``login`` connect from this machine.

    The primary's rules may not allow that. Returns "" for a role without a password. The method ``md5`` accepts SCRAM
    passwords, too.
    """
    given = _parts(checked_conninfo(login))
    if "password" not in given or "user" not in given:
        return ""
    return own_rules(given["user"])


def _parts(conninfo: str) -> dict[str, str]:
    """Split a connection string into its parameters."""
    return {name: str(value) for name, value in conninfo_to_dict(conninfo).items() if value is not None}


def _write_passfile(path: Path, password: str, owner: ServerAccount) -> None:
    """Write a libpq password file that gives this password for every server, for the user ``owner``."""
    escaped = password.replace("\\", "\\\\").replace(":", "\\:")
    replace_file(path, f"*:*:*:*:{escaped}\n", owner=Owner(owner.uid, owner.gid) if os.geteuid() == 0 else None)
