"""Creates the parts of `threefold source` from the settings."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Literal

from psycopg.conninfo import conninfo_to_dict

from threefold.features.managed_database.assessment import CopyCondition, assess_copy, unknown
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_facts import observe
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.postgres.binaries import find_binaries
from threefold.postgres.conninfo import checked_conninfo, database_name
from threefold.settings.sections.sections import Settings


def source_config(
    settings: Settings, *, dsn: str | None = None, purpose: Literal["follow", "observe", "promote"] = "follow"
) -> SourceConfig:
    """Build the configuration for copying the managed database of [source].

    ``dsn`` names the copy's server, by default that of [system]. ``purpose`` decides which secrets are required.
    """
    source, system = settings.source, settings.system
    if source is None:
        raise BadInput(
            "the settings have no [source] section",
            hint="see docs/howto/managed-postgresql.md. After a recovery, this asks for its secrets: "
            f"threefold init {shlex.quote(str(settings.folder))} --from-stores",
        )
    try:
        name = database_name(source.dsn)
    except BadInput as error:
        raise BadInput("source.dsn is not a connection string", hint=error.hint) from None
    copy_dsn = checked_conninfo(dsn or system.dsn, dbname="postgres")
    same_role = source.copy_user in {None, conninfo_to_dict(copy_dsn).get("user")}
    copy_password = source.copy_password or (system.password if same_role else None)
    try:
        source_password = settings.secret(source.password) if source.password else ""
    except BadInput:
        if purpose != "promote":
            raise
        source_password = ""
    passwords = {} if purpose == "observe" else source.passwords or {}
    return SourceConfig(
        system=system.name,
        source_dsn=source.dsn,
        copy_dsn=checked_conninfo(copy_dsn, user=source.copy_user) if source.copy_user else copy_dsn,
        database=source.database or (system.name if name in {"", "postgres"} else name),
        source_password=source_password,
        copy_password=settings.secret(copy_password) if copy_password else "",
        passwords={role: settings.secret(reference) for role, reference in passwords.items()},
        replica_identity=source.replica_identity,
        exclude_schemas=source.exclude_schemas,
        exclude_extensions=source.exclude_extensions,
        exclude_tables=source.exclude_tables,
        exclude_large_objects=source.exclude_large_objects,
        interval_s=source.interval.total_seconds(),
        max_lag_s=source.max_lag.total_seconds(),
        compare_every_s=source.compare_every.total_seconds(),
        sequence_margin=source.sequence_margin,
    )


def pg_dump_finder(settings: Settings) -> Callable[[int], Path]:
    configured = settings.path(settings.recovery.binaries) if settings.recovery.binaries else None
    return cache(lambda major: find_binaries(major, configured).program("pg_dump"))


async def copy_condition(settings: Settings, dsn: str | None, timeout_s: float) -> CopyCondition:
    """Measure the copy on the server ``dsn``. Every error gives the condition "unknown"."""
    try:
        config = source_config(settings, dsn=dsn, purpose="observe")
    except ThreefoldError as error:
        return unknown(error.message)
    return assess_copy(await observe(config, SystemClock(), timeout_s), config)


async def has_copy_ended(settings: Settings, site: str) -> bool:
    """Find out whether the copy at ``site`` was upgraded or recovered, and is neither promoted nor being made again."""
    dsn = next((each.dsn for each in settings.sites() if each.name == site), None)
    state = (await copy_condition(settings, dsn, timeout_s=5.0)).facts.state
    return state is not None and state.recovered and not state.promoted
