"""Names the unlogged tables of a recovered server. PostgreSQL writes no WAL for them, so they are empty."""

from __future__ import annotations

from collections.abc import Collection

from threefold.kernel.errors import Unavailable
from threefold.kernel.output.notes import FilesDoubt, Omission
from threefold.postgres.server.copied_sequences import database_names
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.postgres.server.unlogged_sequences import init_forks
from threefold.protect.applications.unlogged_table import KIND, TABLES, UnloggedTable


def unnamed(accepted: Collection[str]) -> str:
    """Return the note for a server that cannot be asked. It is a sign of a loss unless some table is accepted."""
    text = "unlogged tables come back empty; in psql, `\\dt+ *.*` shows which they are"
    return Omission(text) if any(value.startswith(KIND) for value in accepted) else FilesDoubt(text)


async def notes_on_emptied(server: Server, accepted: Collection[str]) -> list[str]:
    """Ask a stopped server for these tables. Those that the setting ``accept`` lacks are a sign of a loss."""
    single = SingleUser(server.binaries, server.data_dir, server.account, server.settings, server.before_exec)
    names = await database_names(single) or {}
    tables = []
    try:
        for oid in sorted({int(fork.parent.name) for fork in init_forks(server.data_dir)} & names.keys()):
            rows = await single.run(names[oid], ["SET search_path = pg_catalog"], TABLES)
            tables += [UnloggedTable(names[oid], row["name"]) for row in rows]
    except Unavailable:
        return [unnamed(accepted)]
    notes: list[str] = []
    if caches := [str(table) for table in tables if table.is_accepted(accepted)]:
        notes.append(f"these unlogged tables are empty, as accepted: {', '.join(caches)}")
    if others := [str(table) for table in tables if not table.is_accepted(accepted)]:
        notes.append(FilesDoubt(f"the rows of these unlogged tables are lost: {', '.join(others)}"))
    return notes if names else [unnamed(accepted)]
