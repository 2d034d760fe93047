"""Builds the service of `threefold records` from the settings, with its past copy and its rules."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from threefold.features.crm_plugin import installed_crm
from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.live_database import audit_trail, live_database
from threefold.features.undo.past.provider import Past
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_session import RoleLogin, UndoSession
from threefold.features.undo.write.transaction import Timeouts
from threefold.kernel.errors import Refused
from threefold.kernel.installation import CRM_INSTALL_HINT
from threefold.protect.components import Components
from threefold.protect.files.wiring.referenced_sets import live_sets
from threefold.settings.sections.sections import Settings

_LARGE_TEMP: Final = "/var/tmp"  # noqa: S108 - /tmp is often in memory; past/past_folders.py creates a private folder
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
            partial(_rules_for, parts),
            audit_trail(parts),
            Timeouts(own.lock_timeout, own.statement_timeout),
            partial(live_sets, parts),
        )
    finally:
        await past.release()


async def _rules_for(parts: Components, session: UndoSession) -> ApplicationRules:
    """Return the rules for the database of ``session``: those of the included CRM, or the general ones.

    Raises Refused for the CRM's database if the CRM is not installed: without its rules, an undo could show or bring
    back a customer who was erased.
    """
    if crm := installed_crm():
        return await crm.undo_rules(parts, session)
    if await session.value(_HAS_ERASURES):
        raise Refused(
            "this database belongs to the included CRM, whose rules for erased customers are not installed",
            hint=CRM_INSTALL_HINT,
        )
    return ApplicationRules()


def past_copies_folder(settings: Settings) -> Path:
    own = settings.records.work_dir
    return settings.path(own) if own else Path(os.environ.get("TMPDIR") or _LARGE_TEMP)
