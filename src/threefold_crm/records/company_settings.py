"""Settings of the whole CRM: the storage limits for each customer, the retention of the audit log, and a desk's texts.

They are one row (021-settings.sql) with a version and a history, like any record. Only administrators can change them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from psycopg.types.json import Jsonb

from threefold_crm.model.crm_errors import Forbidden, Invalid, Stale
from threefold_crm.request_context import Connection, Tx

MAX_FILES: Final = 1_000_000
MAX_MIB: Final = 1_000_000
MIN_AUDIT_DAYS: Final = 30  # a user cannot remove the traces of a recent action by reducing the retention
MAX_AUDIT_DAYS: Final = 36_500
_COLUMNS: Final = "files_per_customer, mib_per_customer, audit_days, version"


@dataclass(frozen=True, slots=True)
class CompanySettings:
    """The settings of the whole CRM: the limits for a customer's files, and the retention of the audit log.

    With ``audit_days`` None, the audit log is kept forever. The data log is always kept.
    """

    files_per_customer: int
    mib_per_customer: int
    audit_days: int | None
    version: int


async def read(connection: Connection) -> CompanySettings:
    cursor = await connection.execute(f"SELECT {_COLUMNS} FROM crm.settings")  # noqa: S608 - constants
    return CompanySettings(**(await cursor.fetchall())[0])


async def change(tx: Tx, values: Mapping[str, Any], version: int) -> CompanySettings:
    """Replace all settings. Raises Stale if their current version is not ``version``."""
    if not tx.actor.is_administrator:
        raise Forbidden("only administrators can change the settings", hint="ask an administrator to do it")
    _check(values)
    cursor = await tx.connection.execute(
        f"UPDATE crm.settings SET files_per_customer = %s, mib_per_customer = %s, audit_days = %s"  # noqa: S608 - constants
        f" WHERE version = %s RETURNING {_COLUMNS}",
        [values["files_per_customer"], values["mib_per_customer"], values["audit_days"], version],
    )
    row = await cursor.fetchone()
    if row is None:
        raise Stale(
            f"the settings have changed: your change is based on version {version}, which is not the current one",
            hint="read them again and check whether your change still applies",
        )
    return CompanySettings(**row)


async def change_customer_words(tx: Tx, own: Mapping[str, str]) -> None:
    """Replace all of the company's own texts. The caller has checked them, and the actor's right."""
    await tx.connection.execute("UPDATE crm.settings SET customer_words = %s", [Jsonb(own)])


def _check(values: Mapping[str, Any]) -> None:
    problems = {}
    for name, maximum in (("files_per_customer", MAX_FILES), ("mib_per_customer", MAX_MIB)):
        if not 0 <= values[name] <= maximum:
            problems[name] = f"must be from 0 to {maximum}"
    days = values["audit_days"]
    if days is not None and not MIN_AUDIT_DAYS <= days <= MAX_AUDIT_DAYS:
        problems["audit_days"] = f"must be from {MIN_AUDIT_DAYS} to {MAX_AUDIT_DAYS} days, or empty for no limit"
    if problems:
        raise Invalid("invalid settings", problems)
