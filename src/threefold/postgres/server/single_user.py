"""Runs SQL on a stopped server, in PostgreSQL's single-user mode (``postgres --single``).

In this mode the server does not listen and starts no background workers. So the SQL needs no password, and it runs
before any job of the database can start. Results are encoded in hexadecimal, because the mode prints values unquoted.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from threefold.kernel.errors import Unavailable
from threefold.postgres.binaries import Binaries, ServerAccount

_ENVIRONMENT: Final = ("PATH", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "LD_PRELOAD")
_FOUND: Final = re.compile(rb'found = "([0-9a-f]*)"')
_AS_JSON: Final = "SELECT encode(convert_to(coalesce(json_agg(q)::text, '[]'), 'UTF8'), 'hex') AS found FROM (QUERY) q"
# The server's settings must not limit our work.
SESSION: Final = (
    "SET default_transaction_read_only = off",
    "SET statement_timeout = 0",
    "SET temp_file_limit = -1",
    """SELECT pg_catalog.set_config('transaction_timeout', '0', false)
        WHERE pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL""",  # from PostgreSQL 17 on
)


@dataclass(frozen=True, slots=True)
class SingleUser:
    """Runs SQL in single-user mode on the data folder of a stopped server.

    ``settings`` go onto the command line, which overrides the configuration files. ``before_exec`` runs in the new
    process before PostgreSQL does, to restrict it.
    """

    binaries: Binaries
    data_dir: Path
    account: ServerAccount
    settings: Mapping[str, str] = field(default_factory=dict)
    before_exec: Callable[[], None] | None = None

    async def run(self, database: str, statements: Sequence[str] = (), query: str = "") -> list[dict[str, Any]]:
        """Execute ``statements`` and then ``query`` in ``database``, and return the query's rows as JSON values.

        Raises Unavailable if a statement or the query fails.
        """
        lines = [*SESSION, *statements, *([_AS_JSON.replace("QUERY", query)] if query else [])]
        script = "".join(f"{' '.join(line.split(chr(10)))}\n" for line in lines)
        result = await asyncio.to_thread(self._run, database, script)
        found = _FOUND.findall(result.stdout)
        if result.returncode or (query and not found):
            output = result.stderr.decode(errors="replace").strip().splitlines()
            fatal = next((at for at, line in enumerate(output) if "FATAL" in line), max(len(output) - 3, 0))
            raise Unavailable(
                f"PostgreSQL's single-user mode failed in database {database}: {'; '.join(output[fatal : fatal + 3])}",
                hint=f"check that no server runs on {self.data_dir}, then run the same command again",
            )
        return list(json.loads(bytes.fromhex(found[-1].decode()))) if query else []

    def _run(self, database: str, script: str) -> subprocess.CompletedProcess[bytes]:
        """Run ``postgres --single`` with ``script`` as its input, and wait for its end. It exits at the first error."""
        settings = {**self.settings, "exit_on_error": "on", "log_destination": "stderr", "logging_collector": "off"}
        flags = [part for name, value in settings.items() for part in ("-c", f"{name}={value}")]
        return subprocess.run(
            [self.binaries.program("postgres"), "--single", *flags, "-D", self.data_dir, "--", database],
            input=script.encode(),
            env={**{name: os.environ[name] for name in _ENVIRONMENT if name in os.environ}, "LC_ALL": "C"},
            capture_output=True,
            check=False,
            cwd="/",
            **self.account.popen(self.before_exec),
        )
