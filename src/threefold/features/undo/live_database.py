"""Chooses the database, the role and the audit trail of `threefold records`. The watcher needs nothing else of it."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.features.crm_plugin import installed_crm
from threefold.features.undo.audit_trail import AuditTrail
from threefold.features.undo.undo_session import LiveDatabase, RoleLogin
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.postgres.conninfo import checked_conninfo
from threefold.protect.components import Components, active_site_reader
from threefold.settings.sections.sections import Settings

_ADDRESS: Final = {"host": "", "hostaddr": "", "port": "5432"}
_NO_TABLES: Final = "SELECT 0::oid"


def audit_trail(parts: Components) -> AuditTrail:
    return AuditTrail(parts.settings.path(parts.settings.records.audit), parts.clock)


async def live_database(parts: Components, database: str | None = None, login: RoleLogin | None = None) -> LiveDatabase:
    """The database at the active site: of [records], else the included CRM's, else of [system]. Raises BadInput."""
    settings, own = parts.settings, parts.settings.records
    if own.dsn is None and (crm := await _crm_database(settings, database)):
        return replace(crm, login=login)
    try:
        dsn = checked_conninfo(own.dsn or settings.system.dsn)
    except BadInput as error:
        raise BadInput(f"{'records' if own.dsn else 'system'}.dsn is invalid", hint=error.hint) from None
    same_role = _parameter(dsn, "user") == _parameter(settings.system.dsn, "user")
    password = own.password or (settings.system.password if same_role else None)
    if _address(dsn) == _address(settings.system.dsn):
        active = await active_site_reader(parts)()
        if active.switch and active.primary:
            dsn = make_conninfo(dsn, **_address(active.primary.dsn))
    # With a login, the role of the settings only finds the primary, and may not be admitted to another database.
    conninfo = _conninfo(settings, dsn, password, None if login else database)
    return LiveDatabase(conninfo, bool(database or own.dsn), _internal_tables(), login, database)


def _internal_tables() -> str:
    return crm.internal_tables() if (crm := installed_crm()) else _NO_TABLES


async def _crm_database(settings: Settings, database: str | None) -> LiveDatabase | None:
    """The included CRM's database with its own role, unless the user has named another database."""
    if settings.crm is None:
        return None
    if database is None:
        wanted = _parameter(settings.system.dsn, "dbname") == "postgres"
    else:
        wanted = database == _parameter(settings.crm.dsn, "dbname")
    if not wanted:
        return None
    try:
        live = LiveDatabase(
            _conninfo(settings, settings.crm.dsn, settings.crm.password, None), bool(database), _internal_tables()
        )
        async with live.session():
            return live
    except ThreefoldError:
        return None  # `threefold init` writes [crm] also where the CRM is never set up


def _conninfo(settings: Settings, dsn: str, password: str | None, database: str | None) -> str:
    more = {"password": settings.secret(password)} if password else {}
    more |= {"dbname": database} if database else {}
    return checked_conninfo(dsn, target_session_attrs="primary", **more)


def _parameter(dsn: str, name: str) -> str:
    return str(conninfo_to_dict(checked_conninfo(dsn)).get(name) or "")


def _address(dsn: str) -> dict[str, str]:
    return {name: _parameter(dsn, name) or default for name, default in _ADDRESS.items()}
