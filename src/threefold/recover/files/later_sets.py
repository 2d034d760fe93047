"""The sets that `threefold recover --files-later` restores after the application has started.

A set can follow the application if it is large, and goes to its original path, which was absent or empty. Any other set
in the settings is restored first: the application may need a key at its start, and a folder with other files has to be
compared with the whole list of files.
"""

from __future__ import annotations

import asyncio
import stat
from contextlib import ExitStack
from pathlib import Path

from threefold.kernel.output.progress import NoProgress, Progress
from threefold.protect.files.later import bringing as later_restore
from threefold.protect.files.later.record import RecordWriter, State, read_state
from threefold.protect.files.restoring.restore import Existing, Restored, restore_files
from threefold.recover.folder.writing import disk_errors
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.version import Kind


def has_usable_root(outline: Catalogue, moment: Moment) -> bool:
    """Decide whether a set may be restored after the application's start, as far as its root folder is concerned.

    The set has to be a folder at this moment, in which its owner can keep the record of the unfinished restore.
    """
    root = next(outline.select(moment), None)
    return root is not None and root.version.kind is Kind.FOLDER and root.version.mode & stat.S_IRWXU == stat.S_IRWXU


class LaterSets:
    """Restores the sets whose files follow the application's start, and keeps the record of each such restore open.

    `threefold status` shows these restores as running until `close`.
    """

    def __init__(self, data_dir: Path, moment: Moment, command: str, recovery: str) -> None:
        """Prepare to restore sets as of ``moment`` for the recovery of ``data_dir``. No record is opened yet."""
        self._data_dir = data_dir
        self._moment = moment
        self._command = command
        self._recovery = recovery
        self._records: dict[Path, RecordWriter] = {}
        self._stack = ExitStack()

    def close(self) -> None:
        """Close the records of all sets, so that their restores no longer count as running."""
        self._stack.close()

    async def begin(self, root: Path, catalogue: Catalogue, owners: str | None) -> None:
        """Prepare a set for the application's start: create its folder, with a record that its files are to come.

        The folder gets its stored owner and mode. ``catalogue`` can be an outline instead of the whole list of files.
        """
        if read_state(root) is None:
            chosen = [next(catalogue.select(self._moment))]
            await restore_files(
                catalogue.stores,
                catalogue,
                chosen,
                root,
                NoProgress(),
                existing=Existing.RESUME,
                sync=False,
                owners=owners,
            )
        with disk_errors(root):
            record = self._records[root] = await asyncio.to_thread(lambda: RecordWriter(root.resolve()))
            self._stack.callback(record.close)
            state = State(str(self._data_dir), catalogue.summary.run, self._command, recovery=self._recovery)
            await asyncio.to_thread(later_restore.begin, record, state)

    async def fill(
        self, root: Path, catalogue: Catalogue, progress: Progress, owners: str | None
    ) -> tuple[Restored, list[str]]:
        """Restore the files that are still missing from a set after `begin`; return the result and the notes."""
        with disk_errors(root):
            return await later_restore.fill(self._records[root], catalogue, self._moment, progress, owners=owners)
