"""The parameters of a copy, and the names that it uses on both servers. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from hashlib import sha256
from typing import Final, Literal

from threefold.kernel.output.sql_text import literal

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
        """Return the name of this system's publication on the source. The names of its slots begin with it."""
        return f"threefold_{_stem(self.system.replace('-', '_'))}"

    @property
    def standby_name(self) -> str:
        """Return the name under which the copy connects, for synchronous_standby_names of the source.

        It includes the system's name, because that setting is shared by the copies of all databases of the source.
        """
        return f"threefold_source_{_stem(self.system.replace('-', '_'))}"

    @property
    def new_database(self) -> str:
        """Return the name of the database in which a copy is built. It is renamed to ``database`` when complete."""
        return f"{_stem(self.database)}_threefold_new"

    @property
    def old_database(self) -> str:
        """Return the name that a replaced copy has until it is dropped."""
        return f"{_stem(self.database)}_threefold_old"

    @property
    def schemas(self) -> str:
        """Return an SQL subquery for the OIDs of the schemas that are copied."""
        excluded = ", ".join(map(literal, ("information_schema", STATE_SCHEMA, *self.exclude_schemas)))
        return f"(SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname NOT IN ({excluded}))"

    def excludes(self, schema: str, table: str) -> bool:
        """Return whether a pattern of `exclude_tables`, such as ``auth.*``, keeps this table's rows out of the copy."""
        return any(fnmatchcase(f"{schema}.{table}", each.replace("[", "[[]")) for each in self.exclude_tables)


def _stem(name: str) -> str:
    """Shorten a name so that it fits into a name of PostgreSQL together with a prefix or a suffix.

    A shortened name ends with a hash, so that two long names stay different.
    """
    encoded = name.encode()
    if len(encoded) <= _MAX_STEM_BYTES:
        return name
    return encoded[: _MAX_STEM_BYTES - 8].decode(errors="ignore") + sha256(encoded).hexdigest()[:8]
