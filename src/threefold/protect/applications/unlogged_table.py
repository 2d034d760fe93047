"""Names an unlogged table, and says whether a person has accepted that a recovery gives it empty. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications.acceptance import accepts

KIND: Final = "unlogged-tables"
# With only pg_catalog in the search_path, a name has its schema. A table is usually older than those that refer to it.
TABLES: Final = (
    "SELECT oid::regclass::text AS name FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r' ORDER BY oid"
)


@dataclass(frozen=True, slots=True)
class UnloggedTable:
    """A table for which PostgreSQL writes no WAL. ``name`` has its schema, and is quoted for SQL."""

    database: str
    name: str

    def __str__(self) -> str:
        return f"{self.name} in database {self.database}"

    @property
    def id(self) -> str:
        """Return the id of its finding, which is also the value for the setting ``accept``."""
        return f"{id_of_database(self.database)}/{self.name}"

    def is_accepted(self, accepted: Iterable[str]) -> bool:
        return accepts(accepted, Finding(self.id, Severity.WARNING, ""))


def id_of_database(database: str) -> str:
    """Return the id for a database. A slash in its name would put it below another database's id."""
    return f"{KIND}/{database.replace('/', '%2F')}"
