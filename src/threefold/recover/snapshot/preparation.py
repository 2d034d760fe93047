"""The steps by which a snapshot becomes a data folder, for everything that restores one.

A recovery, ``--reuse``, a warm standby, a replica for Patroni, an export and a past copy all take them in this order:

1. `Preparation.check_room` refuses a disk that is too small, before anything is written. A caller may skip this.
2. `Preparation.claim` checks the folders, and writes the marker of an unfinished restore.
3. `Preparation.restore` checks the room for what is still missing, and writes the snapshot's files.
4. The caller adds its WAL and its settings, and then lets a server start (`Destination.release`).
5. `Preparation.finish` marks the folder as finished. An export and a past copy delete their marker instead.

A process that is killed after step 2 leaves a folder that the same steps continue (folder/destination.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime

from threefold.kernel.output.progress import Progress
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import Marker, write_marker
from threefold.recover.snapshot.chunk_comparison import Matches
from threefold.recover.snapshot.snapshot_restore import restore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest


@dataclass
class Preparation:
    """Restores one snapshot into ``destination``. ``marker`` says what the folder is, and may grow until `finish`."""

    destination: Destination
    marker: Marker
    wal_bytes: int = 0  # the disk space that the caller needs for its WAL
    rebuild: bool = False  # replace the existing database; the caller has checked that this is allowed
    temporary: bool = False  # the folder is deleted after its use: nothing is synced, and a server may start at once
    resumed: bool | None = field(default=None, init=False)  # after `claim`: the folders have files to continue from

    def check_room(self, manifest: Manifest) -> None:
        """Raise BadInput unless the disks have room for a new restore, and raise as `claim` does for unusable folders.

        The files of an earlier attempt may take most of the room, so only `restore` can check it for them.
        """
        has_files = self.destination.check(rebuild=self.rebuild)
        if not has_files:
            self.destination.check_room(self.destination.space_needed(manifest, self.wal_bytes))

    def claim(self) -> None:
        """Take the folders, and set ``resumed``. No server can start on them afterwards. Raises BadInput or Refused."""
        self.resumed = self.destination.claim(self.marker, rebuild=self.rebuild)

    async def restore(
        self,
        vault: Vault,
        manifest: Manifest,
        progress: Progress,
        *,
        on_prepared: Callable[[], None] = lambda: None,
        matches: Matches | None = None,
        sync: bool = True,
    ) -> int:
        """Write the snapshot's files into the claimed folders, and return the number of bytes fetched, uncompressed.

        ``on_prepared`` is called as soon as the caller may add files. ``matches`` has the chunks that are in place, if
        the caller has compared the existing files and deleted the unknown ones; otherwise that is done here. Without
        ``sync``, the caller has to write the folder to the disk before another program can start a server on it.
        """
        if self.resumed is None:
            raise ValueError("the folders have to be claimed before the snapshot is restored")
        return await restore(
            vault,
            manifest,
            self.destination,
            progress,
            resumed=self.resumed and matches is None,
            wal_bytes=self.wal_bytes,
            sync=sync and not self.temporary,
            release=self.temporary,
            on_prepared=on_prepared,
            matches=matches,
        )

    def finish(self, now: datetime) -> None:
        """Replace the folder's marker by ``marker`` as a finished one, so that no restore takes the folder again."""
        write_marker(self.destination.into, self.marker.finished_copy(now))
