"""`threefold eject`: exports one store's content as PostgreSQL base backups and WAL files."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from pathlib import Path

from rich.markup import escape
from rich.table import Table

from threefold.cli.eject.options import EjectOptions
from threefold.cli.shared.terminal_format import facts_table
from threefold.kernel.errors import BadInput, Damaged, ThreefoldError
from threefold.kernel.output.words import duration, plural, size
from threefold.protect.components import Components
from threefold.recover.eject.store_export import EjectResult
from threefold.recover.eject.store_export import eject as write_out


async def eject(given: EjectOptions) -> None:
    output = given.output
    async with given.open("eject") as parts:
        if given.store not in parts.stores:
            raise BadInput(f"store {given.store} not found", hint=f"the stores are {', '.join(parts.stores)}")
        with output.progress() as progress:
            result = await write_out(
                store=parts.stores[given.store],
                keyring=parts.keyring,
                clock=parts.clock,
                progress=progress,
                to=given.to,
                programs=partial(_program_folder, parts),
                configured=[each.name for each in parts.settings.files],
            )
    output.result(asdict(result), *_human(result))
    sets = [each for export in (result, *result.other_histories) for each in export.files]
    if incomplete := list(dict.fromkeys(each.name for each in sets if each.problems)):
        raise Damaged(
            f"the database is exported, but not all files of {', '.join(incomplete)}",
            hint="run the command again with another --store and the same folder",
        )


def _program_folder(parts: Components, major: int) -> Path | None:
    try:
        return parts.binaries(major).bin_dir
    except ThreefoldError:
        return None


def _human(result: EjectResult) -> list[Table | str]:
    rows = facts_table(f"Exported from {result.store}")
    rows.add_row("into", str(result.to))
    rows.add_row(
        "base backups", f"{len(result.snapshots)} ({size(result.bytes_fetched)} fetched in {duration(result.seconds)})"
    )
    rows.add_row("WAL", f"{result.wal_start} to {result.wal_end}, timeline {result.timeline}")
    if result.documents:
        rows.add_row("documents", f"{result.documents} (drill reports, the plan, incidents, call switches, settings)")
    for each in result.files:
        deleted = f", and {each.deleted_files:,} deleted" if each.deleted_files else ""
        rows.add_row(f"files/{each.name}", f"{plural(each.files, 'file')} ({size(each.bytes)}){deleted}")
    skipped = [f"[yellow]skipped:[/] {name}: {why}" for name, why in result.skipped.items()]
    skipped += [f"[red]incomplete:[/] {each.name}: {escape(line)}" for each in result.files for line in each.problems]
    skipped += [f"[yellow]{escape(each.retired)}[/]" for each in result.files if each.retired]
    for other in result.other_histories:
        folder = escape(str(other.to))
        skipped.append(f"[yellow]Warning:[/] {folder} has another history, as after a clone or a rollback: check both.")
        skipped += [f"[red]incomplete:[/] {folder}: {escape(line)}" for each in other.files for line in each.problems]
    single = f"Only {result.store} was read: it may lack the latest changes."
    return [rows, *skipped, single, f"To recover from it with PostgreSQL alone, see {result.to}/README.md"]
