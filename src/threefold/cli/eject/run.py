"""`threefold eject`: exports one store's content as PostgreSQL base backups and WAL files."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from threefold.assembly.bootstrap.components import Components, open_parts
from threefold.assembly.settings.sections import Settings
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import facts_table, size, span
from threefold.engine.eject.run import EjectResult
from threefold.engine.eject.run import eject as write_out
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.wrapped_keys import Opener


@opens_the_stores
def eject(
    given: KeyOptions,
    store: Annotated[str, typer.Option("--store", help="Read only this store.", metavar="NAME")],
    to: Annotated[Path, typer.Option("--to", help="A new or empty folder, or that of an earlier run.", metavar="DIR")],
) -> None:
    """Export everything on one store as plain PostgreSQL base backups and WAL files.

    PostgreSQL can recover from the folder without Threefold; README.md in it has the commands. Run the command again
    to continue after an interruption, or to add newer data.

    [bold]Example:[/] threefold eject --store S2 --to /mnt/disk/crm
    """
    execute(_eject(given.settings(), given.output, given.opener(), store, to), given.output)


async def _eject(settings: Settings, output: Output, opener: Opener | None, name: str, to: Path) -> None:
    progress = output.progress()
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="eject") as parts:
        if name not in parts.stores:
            raise BadInput(f"store {name} not found", hint=f"the stores are {', '.join(parts.stores)}")
        try:
            result = await write_out(
                store=parts.stores[name],
                keyring=parts.keyring,
                clock=parts.clock,
                progress=progress,
                to=to,
                programs=partial(_program_folder, parts),
            )
        finally:
            output.finish(progress)
    output.result(asdict(result), *_human(result))


def _program_folder(parts: Components, major: int) -> Path | None:
    try:
        return parts.binaries(major).bin_dir
    except ThreefoldError:
        return None


def _human(result: EjectResult) -> list[Table | str]:
    rows = facts_table(f"Exported from {result.store}")
    rows.add_row("into", str(result.to))
    rows.add_row(
        "base backups", f"{len(result.snapshots)} ({size(result.bytes_fetched)} fetched in {span(result.seconds)})"
    )
    rows.add_row("WAL", f"{result.wal_start} to {result.wal_end}, timeline {result.timeline}")
    if result.documents:
        rows.add_row("documents", f"{result.documents} (drill reports, the plan, incidents, call switches)")
    skipped = [f"[yellow]skipped:[/] {name}: {why}" for name, why in result.skipped.items()]
    single = f"Only {result.store} was read: it may lack the latest changes."
    return [rows, *skipped, single, f"To recover from it with PostgreSQL alone, see {result.to}/README.md"]
