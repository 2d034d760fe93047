"""Reads the files NAME.toml of a host with many systems, of which some may only configure a CRM."""

from __future__ import annotations

from pathlib import Path

from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.settings.sections.sections import Settings, load, load_crm, read_tables


def is_crm_only(file: Path) -> bool:
    """Whether the file has [crm], and no section of a protected system. Raises BadInput."""
    tables = read_tables(file).keys()
    return "crm" in tables and tables.isdisjoint({"system", "keys", "store"})


def is_valid_crm_only(file: Path) -> bool:
    """Decide whether a settings file is valid and describes only a CRM.

    Returns False for each invalid or unreadable file: it may be that of a system that needs protection.
    """
    try:
        return is_crm_only(file) and bool(load_crm(file))
    except (ThreefoldError, OSError):
        return False


def load_system(name: str, file: Path) -> Settings:
    """The settings of NAME.toml. Raises BadInput, also for another name: two files could else claim one log."""
    if is_crm_only(file):
        load_crm(file)  # its error is more useful than that of the missing sections
    settings = load(file)
    if settings.system.name != name:
        raise BadInput(
            f"{file} has the settings of the system {settings.system.name!r}",
            hint=f"rename the file to {settings.system.name}.toml; for a new system, change `name` in [system]",
        )
    return settings
