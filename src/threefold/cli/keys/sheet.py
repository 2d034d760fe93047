"""`threefold keys sheet`: writes the recovery sheet and the recovery file."""

from __future__ import annotations

from dataclasses import asdict

from threefold.cli.keys.options import SheetOptions
from threefold.cli.shared.keep_safe import renew_sheet_and_file
from threefold.recover.sheet.recovery_sheet import sheet_of


async def sheet(given: SheetOptions) -> None:
    async with given.open("keys") as parts:
        written = await renew_sheet_and_file(parts, given.config, given.output, sheet_to=given.to)
        content = sheet_of(given.settings, written.server, parts.clock.now())
    given.output.report(asdict(content) | {"file": written.sheet, "recovery_file": written.file}, *written.lines)
