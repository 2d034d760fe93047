"""Applies the check of this machine (check.py) to a recovery, which may start its server or leave that to the user.

A recovery that starts the server rebuilds indexes itself. Without a start, PostgreSQL replays the log later and opens
immediately, so nothing can be rebuilt. Rebuilding now would be wrong too, if the folder is meant for a container with
the old server's libraries. Such a recovery is therefore refused where the sort order differs, and the user chooses.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.output.progress import Progress
from threefold.recover.machine.check import MachineCheck
from threefold.recover.machine.requirements import other_processor
from threefold.storage.vault.server_record import ServerRecord

_OTHER_MACHINE: Final = "add --for-other-machine if the old server's container image or system will run the folder"
_BOUND: Final = "the database then fits this machine's libraries, and no longer the old server's system or image"
_UNCHECKED: Final = (
    "the indexes have the old server's sort order: run this folder only where text sorts alike, such as in the same "
    "container image. On any other machine, recover with --start, which checks that and runs REINDEX where needed"
)
_UNRECORDED: Final = (
    "since the snapshot, the database has run on a machine whose sort order is not recorded: the indexes on text are "
    "rebuilt before the database is opened"
)


@dataclass
class RecoveryMachine:
    """Decides for one recovery whether this machine is acceptable, and whether its indexes need a check.

    ``check`` is None if another machine will run the folder. ``starts`` says that the recovery starts the server. If
    ``only`` names databases, just these are restored.
    """

    check: MachineCheck | None
    progress: Progress
    starts: bool
    only: Collection[str] = ()
    _measuring: asyncio.Task[list[str]] | None = None
    _noted: set[str] = field(default_factory=set)

    async def admit(self, record: ServerRecord | None) -> None:
        """Check that the recovery may go on with this machine, by a record of the old server.

        Raises BadInput if the machine lacks something that the server needs. Raises Refused if it sorts differently,
        and the recovery starts no server that could rebuild the indexes.
        """
        if record:
            for text in other_processor(record, platform.machine(), rebuilds=self.starts):
                self._note(text)
        if self.check and self.starts:
            await self.check.add(record, self.only)
            # The measurement takes a second, in which the snapshot is fetched.
            self._measuring = self._measuring or asyncio.create_task(self.check.differences())
            return
        unsure = self.check is None or await self._check_unstarted(self.check, record)
        if unsure and (record is None or record.installation is None or record.collations):
            self._note(_UNCHECKED)

    async def admit_orders(self, records: Collection[ServerRecord]) -> None:
        """Compare this machine with those that have run the database since its snapshot. Raises as `admit` does."""
        if self.check is None or not records:
            return
        if self._measuring:
            await self._measuring
        self.check.add_orders(records, self.only)
        if not self.starts and await self._check_unstarted(self.check, self.check.records[-1]) and self.check.recorded:
            self._note(_UNCHECKED)

    async def needs_inspection(self, *, log_adds_needs: bool) -> bool:
        """Decide whether the replayed databases must be checked before they are opened (replay/indexes.py).

        ``log_adds_needs`` says that the log may add needs that no record shows, for example with a new database.
        """
        if self.check is None or self._measuring is None:
            return False
        await self._measuring
        for difference in await self.check.differences():
            self._note(f"{difference}: the indexes that depend on it are rebuilt before the database is opened")
            self._note(_BOUND)
        if self.check.has_unknown_order:
            self._note(_UNRECORDED)
        return log_adds_needs or not await self.check.is_like_the_old()

    def end(self) -> None:
        """Cancel the measurement of the sort order, if it still runs in the background."""
        if self._measuring is not None:
            self._measuring.cancel()

    async def _check_unstarted(self, check: MachineCheck, record: ServerRecord | None) -> bool:
        """Check the machine for a recovery that starts no server, and raise Refused if it sorts text differently.

        Returns True if it remains unknown whether this machine sorts like the old one.
        """
        try:
            await check.add(record)
        except BadInput as error:
            error.hint = f"{_OTHER_MACHINE}; otherwise {error.hint}"
            raise
        if differences := await check.differences():
            raise Refused(
                f"{'; '.join(differences)}, so the indexes need a REINDEX before a client connects",
                hint=f"{_OTHER_MACHINE}; or add --start, which rebuilds them for this machine",
            )
        return await check.may_sort_differently()

    def _note(self, text: str) -> None:
        """Show a note to the user, unless the same text was shown before."""
        if text not in self._noted:
            self._noted.add(text)
            self.progress.note(text)
