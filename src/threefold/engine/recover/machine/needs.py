"""Says what a machine needs to recover a server: for `check`, and for the recovery sheet. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from threefold.storage.vault.server_record import ServerRecord


@dataclass(frozen=True, slots=True)
class Need:
    """Something that a recovery machine must have. ``command`` installs it on Debian and Ubuntu; "": unknown."""

    what: str
    command: str = ""


def machine_needs(record: ServerRecord, major: int) -> list[Need]:
    """List what a machine needs for the server of this record: the programs, locales, extensions and libraries."""
    extensions = sorted({name for each in record.databases for name in each.extensions or ()} - {"plpgsql"})
    programs = Need(f"PostgreSQL {major}", f"apt install postgresql-{major}")
    return [programs, *(Need(f"the extension {name}") for name in extensions)]
