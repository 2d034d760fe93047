"""The parameters of a copy, and the names that it uses on both servers. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from hashlib import sha256
from typing import Final, Literal

from threefold.kernel.sql_text import literal

STATE_SCHEMA: Final = "threefold_source"
_MAX_STEM_BYTES: Final = 36  # a name of PostgreSQL has at most 63


@dataclass(frozen=True, slots=True)
class SourceConfig:
    """The settings of [source] with their secrets. ``copy_dsn`` names another database of the copy's server."""

    system: str
    source_dsn: str
    copy_dsn: str
    database: str
    source_password: str = field(repr=False)
    copy_password: str = field(repr=False)
    passwords: Mapping[str, str] = field(repr=False)
    replica_identity: Literal["keyless", "all", "keep"]
    exclude_schemas: tuple[str, ...]
    exclude_extensions: tuple[str, ...]
    exclude_tables: tuple[str, ...]
    exclude_large_objects: bool
    interval_s: float
    max_lag_s: float
    compare_every_s: float
    sequence_margin: int

    @property
    def publication(self) -> str:
        return f"threefold_{_stem(self.system.replace('-', '_'))}"

    @property
    def standby_name(self) -> str:
        """For synchronous_standby_names of the source. That setting is shared by the copies of all its databases."""
        return f"threefold_source_{_stem(self.system.replace('-', '_'))}"

    @property
    def new_database(self) -> str:
        """The database in which a copy is built. It gets the name `database` when it is complete."""
        return f"{_stem(self.database)}_threefold_new"

    @property
    def old_database(self) -> str:
        """The name of a replaced copy until it is dropped."""
        return f"{_stem(self.database)}_threefold_old"

    @property
    def schemas(self) -> str:
        """A subquery for the OIDs of the schemas that are copied."""
        excluded = ", ".join(map(literal, ("information_schema", STATE_SCHEMA, *self.exclude_schemas)))
        return f"(SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname NOT IN ({excluded}))"

    def excludes(self, schema: str, table: str) -> bool:
        return any(fnmatchcase(f"{schema}.{table}", each.replace("[", "[[]")) for each in self.exclude_tables)


def _stem(name: str) -> str:
    encoded = name.encode()
    if len(encoded) <= _MAX_STEM_BYTES:
        return name
    return encoded[: _MAX_STEM_BYTES - 8].decode(errors="ignore") + sha256(encoded).hexdigest()[:8]
