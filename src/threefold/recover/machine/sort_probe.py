"""Measures how this machine's PostgreSQL sorts, in an empty cluster that exists for about a second.

PostgreSQL itself has to answer: it may use other libraries than this process does, and has its own rules for ties.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.sql_text import plain_literal
from threefold.postgres.binaries import Binaries
from threefold.postgres.collations import create_collation, digests_query
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.postgres.server.temporary_folder import folder_for_server
from threefold.storage.vault.server_record import Collation


async def measure_here(
    binaries: Binaries, run_as: str | None, definitions: Collection[Collation]
) -> dict[Collation, Collation]:
    """Measure how this machine's PostgreSQL sorts and changes case with each of these collations.

    Returns, for each definition, a copy with this machine's digests and version. A collation that cannot be measured is
    left out.
    """
    found: dict[Collation, Collation] = {}
    if not definitions:
        return found
    with suppress(ThreefoldError, OSError), folder_for_server("threefold-sort-") as folder:
        await asyncio.to_thread(Path(folder).chmod, 0o711)
        server = Server(binaries, Path(folder, "data"), 0, run_as=run_as)
        await server.initdb(wal_segment_size=2**20, sync=False)
        single = SingleUser(binaries, server.data_dir, server.account, {"fsync": "off", "shared_buffers": "4MB"})
        for number, each in enumerate(definitions):
            with suppress(ThreefoldError):
                found[each] = await _measure(single, each, f"probe_{number}")
    return found


async def _measure(single: SingleUser, definition: Collation, name: str) -> Collation:
    """Create one collation under ``name`` in the empty cluster, and return it with its digests and version there."""
    database = "postgres"
    if definition.encoding not in {"", "UTF8"}:
        database = name
        encoding = plain_literal(definition.encoding)
        options = f"TEMPLATE template0 ENCODING {encoding} LOCALE 'C' LOCALE_PROVIDER libc"
        await single.run("postgres", [f"CREATE DATABASE {name} {options}"])
    deterministic = definition.deterministic
    create = create_collation(
        name, definition.provider, definition.locale, definition.ctype, definition.rules, deterministic=deterministic
    )
    version = f"coalesce(pg_collation_actual_version('{name}'::regcollation), '') AS actual"
    query = f"SELECT *, {version} FROM ({digests_query(name, deterministic=deterministic)}) digests"  # noqa: S608
    (row,) = await single.run(database, [create], query)
    return replace(definition, **row)
