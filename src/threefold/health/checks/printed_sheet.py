"""Checks whether the printed recovery sheet and the recovery file are still right."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from threefold.health.checks.context import Context
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import together
from threefold.recover.sheet.printed import changes, essentials_of, read_printed
from threefold.recover.sheet.recovery_file import file_changes, is_lock_out_unfinished
from threefold.recover.sheet.server_facts import ServerFacts, read_server
from threefold.settings.deployment_reader import ownership_of

KIND: Final = "sheet-outdated"
_RENEW: Final = Command("keys sheet")


async def check_sheet(context: Context) -> list[Finding]:
    """Return a note if a change has outdated either. While the primary is away, only the settings count."""
    settings = context.present_settings
    if is_lock_out_unfinished(settings):
        cause = "the change of the passphrase has not ended, so the former one may still open new saves"
        return _note(cause, "if it was interrupted, repeat it", Command("keys rotate", "--passphrase"))
    printed = read_printed(settings)
    if printed is None:
        return []
    facts = ServerFacts()
    with suppress(ThreefoldError):
        facts = await read_server(context.primary().dsn, context.timeout_s)
    of_sheet = changes(printed, essentials_of(settings, facts))
    of_file = file_changes(settings, context.parts.keyring)
    if of_sheet and of_file:
        changed = together(list(dict.fromkeys([*of_sheet, *of_file])))
        return _note(
            f"the printed recovery sheet is outdated, as is the recovery file: {changed} changed", "renew both"
        )
    if of_sheet:
        return _note(f"the printed recovery sheet is outdated: {together(of_sheet)} changed", "print a new one")
    if of_file:
        return _note(f"the recovery file is outdated: {together(of_file)} changed", "write a new one")
    has_passphrase = settings.keys.wrapped is not None  # nothing else would open a file
    if of_file is None and has_passphrase and not ownership_of(settings).is_declared:
        return _note("there is no recovery file yet, with which a recovery takes one command", "write it")
    return []


def _note(cause: str, step: str, command: Command = _RENEW) -> list[Finding]:
    return [Finding(KIND, Severity.NOTE, cause, Remedy(f"{step}: ", command.quoted), subject="sheet")]
