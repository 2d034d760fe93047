"""Identifies the database that answers at the source's address. Its name, publication and slot do not suffice."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.features.managed_database.session import Session

OTHER_SYSTEM: Final = "the source is another database than the one that was copied"
OTHER_SYSTEM_HINT: Final = "check dsn in [source]; `threefold source init --again` replaces the copy"


@dataclass(frozen=True, slots=True)
class SourceIdentity:
    """What tells one source database from another, and one start of its server from the next."""

    system: str  # the system identifier; "" if the provider hides it
    database: int  # the OID
    major: int
    started: str  # of the postmaster: it changes with each restart, restore and fail-over

    def continues(self, earlier: SourceIdentity) -> bool:
        """Decide whether this is the same database as ``earlier``, even if it was restored or upgraded since.

        The database's OID must match. So must the system identifier, unless the provider hides it, or the major version
        is newer, because pg_upgrade changes it.
        """
        same_system = self.system == earlier.system or not (self.system and earlier.system)
        return self.database == earlier.database and (same_system or self.major > earlier.major)


async def identify(source: Session) -> SourceIdentity:
    """Ask the source for its identity: its system identifier, database OID, major version and start time."""
    database, started, may_read = await source.row(
        "SELECT oid, extract(epoch FROM pg_postmaster_start_time())::text, "
        "has_function_privilege('pg_control_system()', 'EXECUTE') FROM pg_database WHERE datname = current_database()"
    )
    system = await source.value("SELECT (pg_control_system()).system_identifier::text") if may_read else ""
    return SourceIdentity(system, database, source.info.server_version // 10000, started)
