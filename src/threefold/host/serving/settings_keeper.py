"""Keeps the copy of threefold.toml in the stores up to date, as a task of the DRaaS server (stored_settings.py).

Only a leader that streams from the primary writes, so a folder that was made for a drill or a look replaces nothing.
It reads the stores once when it begins to lead. After that it looks only at its own file, and sends requests when that
has changed. It stores the file as it is now, also before a restart applies it: that is what the next start would use.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.parsing import text_file
from threefold.kernel.parsing.time_text import iso
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import log_event
from threefold.protect.components import Components, primary_of
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.recover.sheet.reaching_stores import certificates_of
from threefold.recover.sheet.recovery_sheet import facts_of_primary, has_sheet, refresh_sheet
from threefold.recover.sheet.server_facts import read_server
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.desk_section import CA_FILE, KEY_FILE
from threefold.settings.sections.sections import Settings, load_tables
from threefold.settings.stored_settings import StoredSettings, put_settings, read_newest, secrets_of, storable_tables
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.format_reader import read_confirmed_format, valid_format
from threefold.storage.quorum.store_status import read_store_statuses

OWN_SECRETS: Final = ("postgres.password", "threefold.password", "crm.password", "records.token")
_START_POLL_S: Final = 0.2  # of the leader's status in memory, for the first looks
_START_S: Final = 20.0
_POLL_S: Final = 2.0
_MAX_RETRY_S: Final = 120.0
_WARN_AFTER: Final = 3  # failures in a row
_PRIMARY_TIMEOUT_S: Final = 5.0


class SettingsKeeper:
    """Keeps the stores' copy of the settings up to date. ``file`` is the settings file of this process."""

    def __init__(self, parts: Components, feed: LeaderFeed, file: Path) -> None:
        self._parts = parts
        self._feed = feed
        self._file = file
        self._handled: str | None = None  # the file's text for which nothing is left to do
        self._failed: str | None = None  # the text of the last attempt, if that failed
        self._failures = 0
        self._retry_at = 0.0
        self._secrets: set[str] = set()  # also those that the settings no longer name: they may still be valid

    async def run(self) -> None:
        """Run until cancelled."""
        clock = self._parts.clock
        await after_starts(clock)
        started = clock.monotonic()
        while True:
            if self._streams():
                await self._try()
            elif not self._feed.leads(clock.monotonic()):
                self._handled = None  # another leader may store its own
            is_starting = self._handled is None and clock.monotonic() < started + _START_S
            await clock.sleep(_START_POLL_S if is_starting else _POLL_S)

    async def _try(self) -> None:
        """After a failure, try again when the file has changed, or after a pause that grows."""
        now, text = self._parts.clock.monotonic(), None
        try:
            text = text_file.read_text(self._file)
            if text != self._failed or now >= self._retry_at:
                await self.store_if_changed(text)
                self._failed, self._failures = None, 0
        except ThreefoldError as error:
            self._failed, self._failures = text, self._failures + 1
            self._retry_at = now + min(2.0 ** min(self._failures, 10), _MAX_RETRY_S)
            if self._failures == _WARN_AFTER:
                log_event("the stores lack the current threefold.toml", level="warning", **error.for_log())

    def _streams(self) -> bool:
        status = self._feed.status
        return self._feed.leads(self._parts.clock.monotonic()) and status is not None and status.state == "streaming"

    async def store_if_changed(self, text: str) -> None:
        """Store the settings of this text of the file, unless the stores have them. Raises ThreefoldError."""
        if text == self._handled:
            return
        if self._handled is not None:
            await self._parts.clock.sleep(_POLL_S / 4)
            if text != text_file.read_text(self._file):
                return  # an editor is writing it
        settings = load_tables(self._file, parse_toml(text, str(self._file)))
        if settings.system.name != self._parts.settings.system.name:
            raise BadInput(f"{self._file} now names another system")
        self._secrets |= secrets_of(settings)
        if await self._store(text, settings) and has_sheet(settings):
            await self._rewrite_sheet(settings)
        self._handled = text

    async def _store(self, text: str, settings: Settings) -> bool:
        """Write a new version if the newest one differs, and return whether it did."""
        parts = self._parts
        found = await read_newest(parts.stores, parts.keyring, settings.system.name)
        if len(parts.stores) - len(found.silent) < QUORUM:
            raise Unavailable(f"{' and '.join(found.silent)} do not answer")
        before = found.settings or StoredSettings(settings.system.name, {})
        incarnations = await self._incarnations(before.incarnations)
        new = StoredSettings(
            settings.system.name,
            storable_tables(text, settings, self._secrets),
            certificates={each.name: certificates_of(settings, each) for each in settings.store if each.ca_file},
            incarnations={each.name: incarnations[each.name] for each in settings.store if each.name in incarnations},
            own_secrets=_own_secrets(settings, self._secrets),
            superuser=await self._superuser() or before.superuser,
            key_id=parts.keyring.key_id,
        )
        if new == before and len(parts.stores) - len({*found.silent, *found.behind}) >= QUORUM:
            return False
        new = replace(new, number=before.number + 1, at=iso(parts.clock.now()), host=socket.gethostname())
        await put_settings(parts.stores, parts.keyring, parts.clock, new)
        log_event("threefold.toml stored", version=new.number)
        return new.tables != before.tables and before.number > 0

    async def _incarnations(self, known: Mapping[str, str]) -> dict[str, str]:
        """Return the id of each store's contents. One that differs from the ``known`` one has to be confirmed."""
        stores, found = self._parts.stores, dict(known)
        statuses = await Driver(stores, self._parts.clock).run(read_store_statuses(tuple(stores)))
        changed = [name for name, each in statuses.members.items() if each.incarnation != known.get(name)]
        for name in changed:
            if confirmed := valid_format(await read_confirmed_format(stores[name])):
                found[name] = confirmed.incarnation
        return found

    async def _superuser(self) -> str:
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_PRIMARY_TIMEOUT_S):
                return (await read_server(primary_of(self._parts.settings).dsn)).superuser
        return ""

    async def _rewrite_sheet(self, settings: Settings) -> None:
        """Follow a change of the stores. A service that may not write the folder leaves that to `up`."""
        with suppress(ThreefoldError):
            if facts := await facts_of_primary(primary_of(settings).dsn):
                refresh_sheet(settings, facts, self._parts.clock.now())


def _own_secrets(settings: Settings, access_keys: set[str]) -> dict[str, str]:
    """Read the secrets that the stores keep.

    No administrator could set new passwords for a database that `threefold up` runs. With the emergency desk's key, a
    recovered site reports to the desk from its first moment.
    """
    found = {}
    for name in OWN_SECRETS if ownership_of(settings).is_declared else ():
        with suppress(ThreefoldError):
            found[name] = settings.secret(local_files.secret_reference(name))
    if OWN_SECRETS[0] not in found:
        found = {}
    if settings.desk.key:
        with suppress(ThreefoldError):
            found[KEY_FILE] = settings.secret(settings.desk.key)
            if settings.desk.ca_file:
                found[CA_FILE] = certificates_of(settings, settings.desk).strip()
    return {name: value for name, value in found.items() if not any(key in value for key in access_keys)}
