"""The `threefold records` commands that `threefold up` runs for the settings of a folder."""

from __future__ import annotations

from typing import Final

from threefold.assembly.settings.sections import Settings
from threefold.postgres.conninfo import database_name

RECORDS: Final = "records"
ALERTS: Final = "alerts"


def records_commands(settings: Settings) -> dict[str, list[str]]:
    """Arguments by process name. The CRM's service needs a token; the alert runs with it, or with [alerts]."""
    commands = {}
    if settings.crm is not None and settings.records_token is not None:
        commands[RECORDS] = ["records", "serve", "--api-only", "--database", database_name(settings.crm.dsn)]
    if commands or "alerts" in settings.model_fields_set:
        commands[ALERTS] = ["records", "watch"]
    return commands
