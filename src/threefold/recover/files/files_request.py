"""Describes what a recovery is asked to do with the application's files, and its outcome for each set.

set_restore.py carries the request out.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.file_versions import FileVersions
from threefold.protect.files.restoring.files_doubts import Doubts
from threefold.protect.files.restoring.files_restore import Restored
from threefold.protect.files.rows.lacking_files import Lacking
from threefold.recover.damage.good_versions import GoodVersions
from threefold.recover.files.recovered_rows import CheckedRows
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.marker import PendingFiles, read_marker
from threefold.recover.plan.targets import Target
from threefold.storage.files.set_objects import Unstored


@dataclass(frozen=True, slots=True)
class Reuse:
    """What ``--reuse`` needs to know to restore sets into folders that have files already.

    ``exclude`` has the exclude patterns of each set in the settings. ``settings`` is the folder of the settings, which
    no set may replace.
    """

    exclude: Mapping[str, Sequence[str]]
    settings: Path


@dataclass(frozen=True, slots=True)
class FilesRequest:
    """Says where and how the application's files are restored, after the database in ``data_dir``.

    ``into`` is the folder that the user has named for the sets. ``configured`` has the sets in the settings, each with
    its path or URL. With ``production``, a set goes to its original path if possible.
    """

    data_dir: Path
    into: Path | None = None
    production: bool = False
    configured: Mapping[str, str] = field(default_factory=dict)
    reuse: Reuse | None = None
    owners: str | None = None  # "name" or "number"; None: chosen for each set
    configured_owners: Mapping[str, str | None] = field(default_factory=dict)  # each set's setting `owners`
    settings: Path | None = None  # the folder of Threefold's settings
    follow: Mapping[str, Sequence[str]] = field(default_factory=dict)  # each set's setting `follow`
    merges: bool = False  # an original path that has files is taken too; those that differ are set aside
    command: str = ""  # the command that continues the sets which follow the application's start
    versions: FileVersions | None = None  # None: the last good ones up to the database's moment
    attacked: datetime | None = None  # the latest time of an attack that is known without the files
    accept: Sequence[str] = ()  # the setting that accepts changes

    @property
    def folder(self) -> Path:
        """Return the folder for the sets that do not go to their original paths: ``into``, or else ``DATA.files``."""
        data_dir = Path(os.path.abspath(self.data_dir))  # noqa: PTH100 - keeps links, and removes ".."
        return self.into.absolute() if self.into else data_dir.with_name(f"{data_dir.name}.files")

    def check(self) -> None:
        """Raise BadInput if the folder that the user has named for the sets is no folder, or is inside the database."""
        if self.into and self.into.resolve().is_relative_to(self.data_dir.resolve()):
            raise BadInput(f"{self.into} is inside the database's folder", hint="name another folder with --files-into")
        if self.into and not existing_parent(self.into).is_dir():
            raise BadInput(f"{existing_parent(self.into)} is not a folder", hint="name a folder with --files-into")

    def is_needed(self, name: str) -> bool:
        """Decide whether the application may need this set on this machine in order to start.

        It does not use the copy of a bucket, or a set that is no longer in the settings.
        """
        return not self.configured or self.configured.get(name, "").startswith("/")

    def candidates(self, found: RecoveredSet) -> list[Path]:
        """List the paths to which a set may be restored, the preferred one first.

        For production, that is its original path, unless the user has named a folder or the set is retired.
        """
        paths = []
        wants_originals = self.production and not self.into
        is_local_path = found.original.startswith("/")  # and not the URL of a bucket
        if wants_originals and is_local_path and not found.retired:
            paths.append(Path(found.original))
        paths.append(self.folder / found.name)
        return paths


@dataclass(slots=True)
class RecoveredSet:
    """The outcome of a recovery for one set of files.

    - ``original`` is the set's path or URL on the old site, and ``into`` the path to which it is restored.
    - ``restored`` is None after an ``error``, or if an earlier run has restored the set.
    - ``incomplete`` says why the stores themselves may lack files of this moment.
    - ``resumed`` says that the path may have files from an earlier run, or from the application.
    - ``retired`` is a sentence if the set is no longer protected.
    - ``added_later`` says that its protection began after this moment, for which it therefore has no files.
    - ``unstored`` has the first paths that the agent had not stored.
    - ``follows`` says that its files are still to come, after the application's start.
    - ``superseded`` says that the stores have other files for this moment than when its restore began.
    - ``lacking_before`` has the uploads that had never returned at earlier recoveries.
    - ``rows`` is None unless the set was compared with the rows of the database.
    - ``good`` is None unless ransomware has damaged the set. ``unclear_in`` has its unclear files' later versions.
    """

    name: str
    original: str = ""
    into: Path | None = None
    restored: Restored | None = None
    error: ThreefoldError | None = None
    notes: list[str] = field(default_factory=list)
    incomplete: str = ""
    resumed: bool = False
    retired: str = ""
    added_later: bool = False
    unstored: Sequence[Unstored] = ()
    doubts: Doubts = field(default_factory=Doubts)
    follows: bool = False
    superseded: bool = False
    lacking_before: Lacking = ()
    rows: CheckedRows | None = None
    good: GoodVersions | None = None
    unclear_in: Path | None = None

    @property
    def complete(self) -> bool:
        """Tell whether the set is fully restored, and the stores had all of its files for this moment."""
        return self.written and not self.incomplete

    @property
    def written(self) -> bool:
        """Tell whether the restore of this set has ended without an error, and has nothing left to write.

        After an interruption, a conflict is a file that the application has written since, and does not count. That
        does not hold for a mounted file, which can have its earlier content, or a part of the stored one.
        """
        if self.error:
            return False
        done = self.restored
        if done is None:
            return not self.follows
        has_only_conflicts = not done.failed.count and not done.kept_mounted
        return done.complete or (self.resumed and has_only_conflicts)


def pending_files(data_dir: Path) -> PendingFiles | None:
    """Return the record of the files that an earlier run has left unfinished in this folder, if there is one."""
    with suppress(OSError):
        return read_marker(data_dir).files
    return None


def only_files_remain(data_dir: Path, target: Target, *, reuse: bool = False, stores_as_of: str = "") -> bool:
    """Decide whether the folder's database is already recovered to this target, and only its files are unfinished.

    With ``reuse``, only a recovery that had --reuse too counts. The database of any other gets replaced.
    """
    pending = pending_files(data_dir)
    if pending and pending.target == str(target) and pending.stores_as_of == stores_as_of:
        return pending.reuse or not reuse
    return False
