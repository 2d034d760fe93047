"""The section [source]: a managed PostgreSQL, of which the server of [system] keeps a copy."""

from __future__ import annotations

from datetime import timedelta
from typing import Literal

from pydantic import Field

from threefold.settings.sections.values import Dsn, Duration, Reference, Section


class Source(Section):
    """A [managed PostgreSQL](docs/howto/managed-postgresql.md), of which the server of [system] keeps a copy."""

    dsn: Dsn = Field(
        description="The connection string of the managed database, for a role that may replicate and is a member of "
        "the tables' owners. It must also work on the host of the copy."
    )
    password: Reference | None = Field(default=None, description="That role's password.")
    copy_user: str | None = Field(
        default=None, description="A superuser of the server of [system]. Absent: the role of [system]."
    )
    copy_password: Reference | None = Field(
        default=None, description="That superuser's password. Absent: that of [system] for the same role."
    )
    database: str | None = Field(
        default=None,
        min_length=1,
        description="The name of the copy's database. Absent: that of the source; for `postgres`, the system's name.",
    )
    passwords: dict[str, Reference] | None = Field(
        default=None, description="The password of each role that logs in to the copy."
    )
    replica_identity: Literal["keyless", "all", "keep"] = Field(
        default="keyless",
        description="Which tables of the source get REPLICA IDENTITY FULL: those without a key, all of them, or with "
        "`keep` none.",
    )
    exclude_schemas: tuple[str, ...] = Field(default=(), description="Schemas that are not copied.")
    exclude_extensions: tuple[str, ...] = Field(
        default=(), description="Extensions that are left out, besides those that the copy's server lacks."
    )
    exclude_tables: tuple[str, ...] = Field(
        default=(), description="Tables whose rows are not copied, as schema.table; `*` matches any text."
    )
    exclude_large_objects: bool = Field(default=False, description="Accept that large objects are not copied.")
    interval: Duration = Field(
        default=timedelta(seconds=10),
        ge=timedelta(milliseconds=100),
        description="How often the schema, the sequences and the lag are read.",
    )
    max_lag: Duration = Field(
        default=timedelta(seconds=60), description="A copy that is further behind is unprotected."
    )
    compare_every: Duration = Field(
        default=timedelta(hours=24), description="How often each table's row count and checksum are compared."
    )
    sequence_margin: int = Field(default=1000, ge=0, description="How many values each sequence skips at a promotion.")
