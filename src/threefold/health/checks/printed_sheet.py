"""Checks whether the printed recovery sheet is still right."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from threefold.health.checks.context import Context
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import together
from threefold.recover.sheet.printed import changes, essentials_of, read_printed
from threefold.recover.sheet.server_facts import ServerFacts, read_server

KIND: Final = "sheet-outdated"


async def check_sheet(context: Context) -> list[Finding]:
    """Return a note if a change has outdated the sheet. While the primary is away, only the settings count."""
    settings = context.present_settings
    printed = read_printed(settings)
    if printed is None:
        return []
    facts = ServerFacts()
    with suppress(ThreefoldError):
        facts = await read_server(context.primary().dsn, context.timeout_s)
    changed = changes(printed, essentials_of(settings, facts))
    if not changed:
        return []
    cause = f"the printed recovery sheet is outdated: {together(changed)} changed"
    return [
        Finding(KIND, Severity.NOTE, cause, Remedy("print a new one: ", Command("keys sheet").quoted), subject="sheet")
    ]
