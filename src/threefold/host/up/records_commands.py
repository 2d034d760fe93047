"""What `threefold up` runs of `threefold records` for the settings of a folder."""

from __future__ import annotations

from threefold.postgres.conninfo import database_name
from threefold.settings.sections.sections import Settings


def api_database(settings: Settings) -> str | None:
    """The database of the records API, which the console serves for the CRM. None without a CRM or a token."""
    is_served = settings.runs_crm and settings.records_token is not None
    return database_name(settings.crm.dsn) if settings.crm and is_served else None


def watches(settings: Settings) -> bool:
    """Whether `records watch` runs."""
    return bool(settings.crm and settings.records_token is not None) or "alerts" in settings.model_fields_set
