"""Keeps a standby's settings and access rules equal to the primary's, as far as its machine allows."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from threefold.features.standby.differences import (
    SOCKETS,
    differences,
    keeping_notes,
    own_paths_changed,
    primary_settings,
)
from threefold.features.standby.machine_fit import MachineFit
from threefold.features.standby.standby_folder import allow_login, editing_standby, noting_reductions, reduce_again
from threefold.features.standby.standby_restore import CopyDeps
from threefold.features.standby.standby_runner import StandbyRunner
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import read_marker
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.postgresql_conf import effective
from threefold.recover.server_settings.recorded_settings import record_after
from threefold.recover.server_settings.server_files import adapt_standby_files, carry_over
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.stores.time_limits import line_timeout
from threefold.storage.vault.server_record import ServerRecord

_SETTINGS_TIMEOUT_S: Final = 5.0

# The primary's newer settings, or the error from reading them, or None if the standby has the newest ones.
NewerSettings = ServerRecord | ThreefoldError | None


class SettingsFollower:
    """Reads the primary's newer settings from the stores, and puts them in force on the standby."""

    def __init__(self, runner: StandbyRunner, deps: CopyDeps) -> None:
        self._runner = runner
        self._deps = deps
        self._data_dir = runner.data_dir
        self.machine = MachineFit(runner.data_dir, deps.progress)

    async def adapt(self) -> None:
        """Adapt the settings files of the stopped standby to this machine, and let Threefold's role log in there."""
        with disk_errors(self._data_dir):
            with keeping_notes(self._data_dir, self._deps.progress) as notes, noting_reductions(self._data_dir):
                await adapt_standby_files(self._data_dir, self._runner.server, notes, self._runner.settings)
            allow_login(self._data_dir, self._runner.place.login)
            with editing_standby(self._data_dir) as marker:
                marker.adapted = True
        await self.machine.assess(self._runner)

    async def read_newer(self, log: OpenLog | None = None, fenced: Extent | None = None) -> NewerSettings:
        """Read the primary's settings from the stores, if they are newer than those of the standby.

        Returns None if the standby has the newest ones, and the error if they cannot be read. With ``fenced``, only the
        stores that answered at that take-over are read. This may run while another coroutine works on the standby.
        """
        deps = self._deps
        try:
            async with line_timeout(_SETTINGS_TIMEOUT_S, requests=3):
                extent = (log or await self._deps.log()).extent
                stores = {name: deps.stores[name] for name in (fenced.stores if fenced else deps.stores)}
                return await record_after(stores, deps.keyring, deps.clock, extent, self._settings_document)
        except TimeoutError:
            return Unavailable("the stores did not answer in time")
        except ThreefoldError as error:
            return error

    @property
    def _settings_document(self) -> str:
        """Return the name of the stored document of settings that the standby has adopted last, or ""."""
        return read_marker(self._data_dir).settings

    async def adopt(self, record: NewerSettings) -> bool:
        """Put the primary's newer settings in force on the standby, and return whether that needed a restart.

        ``record`` is the result of `read_newer`. An error is only listed among the `differences`: outdated settings
        must not prevent a switch.
        """
        with suppress(ThreefoldError):  # a promotion compares again, and checks the indexes if that fails too
            await self.machine.assess(self._runner, record if isinstance(record, ServerRecord) else None)
        trouble, restart = record if isinstance(record, ThreefoldError) else None, False
        if isinstance(record, ServerRecord) and record.document > self._settings_document:
            at_start = await self._runner.queries.rows(
                "SELECT lower(name) FROM pg_settings WHERE context = 'postmaster'"
            )
            try:
                restart = not (await self._carry_over(record)).isdisjoint(name for (name,) in at_start)
            except ThreefoldError as error:
                trouble = error
        if restart:
            self._deps.progress.note("restarting the standby with the primary's new settings")
            with editing_standby(self._data_dir) as marker:
                marker.adapted = False
            await self._runner.stop()
            await self.adapt()
            await self._runner.launch()
        outdated = [f"its settings and access rules may be outdated: {trouble.message}"] if trouble else []
        self._runner.differences = outdated + await asyncio.to_thread(differences, self._runner.server)
        return restart

    async def _carry_over(self, record: ServerRecord) -> set[str]:
        """Write the record's settings and rules into the standby's files, reload, and return the changed names."""
        before, in_force = primary_settings(self._data_dir), effective(self._data_dir)
        with disk_errors(self._data_dir):
            try:
                with keeping_notes(self._data_dir, self._deps.progress) as notes:
                    await carry_over(self._data_dir, self._runner.server, notes, record, self._runner.settings)
            finally:
                allow_login(self._data_dir, self._runner.place.login)
            reduce_again(self._data_dir)
            changed = {name for name, _ in in_force.items() ^ effective(self._data_dir).items()}
            with editing_standby(self._data_dir) as marker:
                marker.settings = record.document
                marker.recorded = True
            if own_paths_changed(self._data_dir, before):
                changed.add(SOCKETS)  # this forces a restart, at which the paths are chosen again
        self._runner.server.reload()
        return changed
