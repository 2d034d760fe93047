"""Builds the components of `threefold records` from the settings: which database it uses, and with which role."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.assembly.bootstrap.components import Components, active_site_reader
from threefold.assembly.bootstrap.crm_plugin import INSTALL_HINT, installed_crm
from threefold.assembly.bootstrap.referenced_sets import live_sets
from threefold.assembly.settings.sections import Settings
from threefold.engine.undo.audit_trail import AuditTrail
from threefold.engine.undo.past.provider import Past
from threefold.engine.undo.role_login import RoleLogin
from threefold.engine.undo.rules import ApplicationRules
from threefold.engine.undo.service import RecordsService
from threefold.engine.undo.session import LiveDatabase, Session
from threefold.engine.undo.write.transaction import Timeouts
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.postgres.conninfo import checked_conninfo

_ADDRESS: Final = {"host": "", "hostaddr": "", "port": "5432"}
_LARGE_TEMP: Final = "/var/tmp"  # noqa: S108 - /tmp is often in memory; past/folder.py creates a private folder
_NO_TABLES: Final = "SELECT 0::oid"
_HAS_ERASURES: Final = """
    SELECT true FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_proc p ON pronamespace = n.oid
    WHERE nspname = 'crm' AND relname = 'erasures' AND proname = 'write_log'"""


@asynccontextmanager
async def open_records(
    parts: Components, database: str | None = None, login: RoleLogin | None = None
) -> AsyncIterator[RecordsService]:
    """Open the service, whose past copy is removed on exit. ``login`` is the default for all requests."""
    settings, own = parts.settings, parts.settings.records
    past = Past(parts.stores, parts.keyring, parts.clock, parts.binaries, past_copies_folder(settings))
    await past.remove_abandoned()
    try:
        yield RecordsService(
            past,
            lambda other, typed: live_database(parts, other or database, typed or login),
            partial(_rules_for, settings),
            audit_trail(parts),
            Timeouts(own.lock_timeout, own.statement_timeout),
            partial(live_sets, parts),
        )
    finally:
        await past.release()


async def _rules_for(settings: Settings, session: Session) -> ApplicationRules:
    """Return the rules for the database of ``session``: those of the included CRM, or the general ones.

    Raises Refused for the CRM's database if the CRM is not installed: without its rules, an undo could show or bring
    back a customer who was erased.
    """
    if crm := installed_crm():
        return await crm.undo_rules(settings, session)
    if await session.value(_HAS_ERASURES):
        raise Refused(
            "this database belongs to the included CRM, whose rules for erased customers are not installed",
            hint=INSTALL_HINT,
        )
    return ApplicationRules()


def _internal_tables() -> str:
    return crm.internal_tables() if (crm := installed_crm()) else _NO_TABLES


def past_copies_folder(settings: Settings) -> Path:
    own = settings.records.work_dir
    return settings.path(own) if own else Path(os.environ.get("TMPDIR") or _LARGE_TEMP)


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
