"""Checks that the services of the leader's machine use the present settings and keys, and could start with them."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Mapping
from math import inf
from typing import Final

from threefold.health.checks.context import Context
from threefold.health.checks.settings_file import SettingsFile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.version import version
from threefold.protect.components import primary_of
from threefold.protect.registry.known_processes import KnownProcess
from threefold.protect.registry.registration import pid_of, runs_here, started_at
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.in_use import FOLDER, changed_parts, fingerprints
from threefold.settings.master_keys import keyring_from, opener_of_environment
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import Settings

OUTDATED: Final = "settings-outdated"
UNUSABLE: Final = "settings-unusable"
STORE_KEY: Final = "store-key"
_COMMANDS: Final = {"watch": "records watch"}
_EDITING_S: Final = 600.0  # a change is usually followed by its restart, which needs no alert
_REREAD_S: Final = 600.0  # a service with --all can reload without ending


async def check_store_keys(context: Context) -> list[Finding]:
    """Return a finding for each store whose changed access key this process could not adopt."""
    remedy = "correct the key or its file; it is then used without a restart"
    consequence = "the store is lost when the previous key is revoked, or at the next start"
    troubles = {name: store.key_trouble for name, store in context.parts.stores.items() if store.key_trouble}
    return [
        Finding(
            f"{STORE_KEY}/{name}",
            Severity.WARNING,
            f"cannot use the access key of store {name} ({why})",
            remedy,
            consequence,
            explained_by=(Origin.STORES,),
        )
        for name, why in troubles.items()
    ]


class SettingsInUse:
    """Compares the file with what each service has registered. The stores are read only after the file has changed."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._compared: object = None
        self._read_at = -inf
        self._outdated: dict[KnownProcess, Finding] = {}

    async def check(self) -> list[Finding]:
        """Return a finding for each service that needs a restart, or one that says that a start would fail."""
        parts = self._context.parts
        file = self._context.file
        if file is None:
            return []
        try:
            settings, keyring = self._present(file)
        except ThreefoldError as error:
            cause = f"the settings or a secret cannot be used ({error.message})"
            unusable = Finding(UNUSABLE, Severity.WARNING, cause, error.hint, "Threefold would fail at its next start")
            return [unusable, Finding(OUTDATED, Severity.UNKNOWN, cause)]
        now = parts.clock.monotonic()
        if settings != self._compared or (self._outdated and now - self._read_at > _REREAD_S):
            self._outdated = await self._outdated_services(file, keyring)
            self._compared = settings
            self._read_at = now
        self._outdated = {process: found for process, found in self._outdated.items() if runs_here(process)}
        own = fingerprints("protect", parts.settings, parts.keyring)
        changes = _differences("protect", own, fingerprints("protect", settings, keyring), parts.settings)
        return [*changes, *self._outdated.values()]

    def _present(self, file: SettingsFile) -> tuple[Settings, Keyring]:
        """Read the settings, the secrets and the keys as a start would. Raises ThreefoldError."""
        settings = file.read()
        if settings.store != self._context.settings.store:  # otherwise `check_store_keys` reports their secrets
            store_configs(settings)
        primary_of(settings)
        try:
            return settings, keyring_from(settings)
        except BadInput:
            if opener_of_environment() is None:
                raise
            return settings, self._context.parts.keyring

    async def _outdated_services(self, file: SettingsFile, keyring: Keyring) -> dict[KnownProcess, Finding]:
        found = {}
        for process in await self._context.parts.registry.processes():
            used = dict(process.uses)
            present = fingerprints(process.role, file.newest, keyring)
            is_comparable = FOLDER in used and process.version == version() and used[FOLDER] == present[FOLDER]
            if not is_comparable or not runs_here(process) or pid_of(process) == str(os.getpid()):
                continue
            if started_at(process) + 1 > file.path.stat().st_mtime:  # its environment explains other settings
                continue
            for each in _differences(process.role, used, present, self._context.settings):
                found[process] = each
        return found


def _differences(
    role: str, used: Mapping[str, str], present: Mapping[str, str], settings: Settings
) -> Iterator[Finding]:
    if changed := changed_parts(used, present):
        verb = _COMMANDS.get(role, role)
        service = f"`threefold {verb}` on {socket.gethostname()}"
        yield Finding(
            f"{OUTDATED}/{role}",
            Severity.WARNING,
            f"{service} has started before a change of {', '.join(changed)}",
            deployment_of(settings).restart_advice(verb),
            "the change has no effect there",
            min_delay_s=_EDITING_S,
            host=socket.gethostname(),
            names=tuple(changed),
        )
