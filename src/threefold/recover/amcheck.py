"""Verifies a recovered database with PostgreSQL's pg_amcheck, which checks the structure of indexes and rows.

It needs the extension ``amcheck`` in a database and is skipped without it. Installing the extension changes the
database, so this is done only in the temporary copy of a recovery drill.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from threefold.kernel.errors import Damaged, NotFound
from threefold.postgres.binaries import Binaries

_CHECK_LINES_KEPT: Final = 20
_FOUND_DAMAGE: Final = 2  # pg_amcheck exits with 1 if it cannot check


async def run_amcheck(dsn: str, binaries: Binaries | None, *, install: bool) -> str:
    """Check the tables and indexes of all databases of a running server with pg_amcheck.

    Returns ``passed``, or the reason why the check did not cover every database. ``install`` creates the extension
    amcheck where it is missing. Raises Damaged if pg_amcheck fails.
    """
    if binaries is not None:
        with contextlib.suppress(NotFound):
            return await asyncio.to_thread(_amcheck, binaries.program("pg_amcheck"), dsn, install=install)
    return "pg_amcheck is not installed"


def _amcheck(program: Path, dsn: str, *, install: bool) -> str:
    """Run the pg_amcheck program, and turn its output into the result or the error of `run_amcheck`.

    The program gets the password in a file that only this user can read, not in its arguments.
    """
    parts = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    password = parts.pop("password", "")
    with tempfile.NamedTemporaryFile("w") as passwords:
        escaped = password.replace("\\", "\\\\").replace(":", "\\:")
        passwords.write(f"*:*:*:*:{escaped}\n")
        passwords.flush()
        environment = {"LC_ALL": "C", "PGPASSFILE": passwords.name}
        options = ["--all", "--no-password"]
        if install:
            options.append("--install-missing")
        where = [f"--maintenance-db={parts.get('dbname', 'postgres')}"]
        for flag, name in (("--host", "host"), ("--port", "port"), ("--username", "user")):
            if name in parts:
                where.append(f"{flag}={parts[name]}")
        result = subprocess.run(
            [program, *options, *where], env=environment, capture_output=True, text=True, check=False, cwd="/"
        )
    output = (result.stdout + result.stderr).strip().splitlines()
    shown = "; ".join(output[:_CHECK_LINES_KEPT])
    if result.returncode == _FOUND_DAMAGE:
        raise Damaged(f"pg_amcheck found damage: {shown}", hint="recover from an earlier snapshot, and compare")
    skips_all = any("no relations to check" in line for line in output)
    if skips_all or (result.returncode == 0 and any("skipping database" in line for line in output)):
        return "not every database has the extension amcheck"
    if result.returncode != 0:  # damage can also end the server, so this does not count as a skipped check
        raise Damaged(f"pg_amcheck did not finish: {shown}", hint="see the server's log")
    return "passed"
