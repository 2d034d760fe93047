"""`threefold keys sheet`: writes the recovery sheet."""

from __future__ import annotations

from dataclasses import asdict

from rich.markup import escape

from threefold.cli.keys.options import SheetOptions
from threefold.recover.sheet.recovery_sheet import facts_of_system, sheet_of, write_sheet


async def sheet(given: SheetOptions) -> None:
    async with given.open("keys") as parts:
        facts, now = await facts_of_system(parts), parts.clock.now()
    file = write_sheet(given.settings, facts, now, given.to)
    given.output.result(
        {"file": file, **asdict(sheet_of(given.settings, facts, now))},
        f"[bold]{escape(str(file))}[/] is the recovery sheet.",
        "Print it from a browser, fill in its empty lines, and keep it away from this site.",
    )
