"""Chooses the path to which each set of files is restored, by the rules that set_restore.py states."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Refused
from threefold.kernel.output.words import shown_path
from threefold.postgres.server.folders import links
from threefold.protect.files.sources.mounts import mounted_within
from threefold.protect.files.sources.source import excluding
from threefold.protect.files.sources.volumes import ends_with_container, is_volume
from threefold.recover.files.file_sets import FilesRequest, RecoveredSet, Reuse
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.marker import PendingFiles
from threefold.recover.reuse.old_sets import inside
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.version import Kind

_EXISTS: Final = "exists"
NOT_EMPTY: Final = "is not empty"


class SetPaths:
    """Takes a path for each set. ``aside`` is the folder for the existing files that have to make way.

    The choices go into ``record``, which the caller saves in the marker before it writes to a path.
    """

    def __init__(self, request: FilesRequest, record: PendingFiles, moment: Moment, aside: Path) -> None:
        self._request = request
        self._record = record
        self._moment = moment
        self._aside = aside

    def take(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        """Choose the path to which a set is restored, and note in the record that this recovery has taken it.

        This is the first candidate that is free, that an earlier run has taken, or whose content may be reused or
        merged. Raises Refused if there is none.
        """
        root = next(catalogue.select(self._moment))
        kind = Kind.FOLDER if root.version.path else root.version.kind
        taken = self._record.taken
        obstacles: list[str] = []
        begun = [Path(path) for path in self._record.later if taken.get(path) == found.name]
        for path in begun or self._request.candidates(found):
            found.resumed = taken.get(str(path)) == found.name
            why = "belongs to another set" if str(path) in taken else _obstacle(path, kind)
            if why in {_EXISTS, NOT_EMPTY} and path.is_dir() == (kind is Kind.FOLDER):
                why = self._take_with_content(found, path, kind, why)
            if found.resumed or not why:
                found.into = path
                found.notes = [f"{each}, so the files are in {path}" for each in obstacles]
                taken[str(path)] = found.name
                return
            obstacles.append(f"{shown_path(str(path))} {why}")
        raise Refused(" and ".join(obstacles), hint="move it away, or name another folder with --files-into")

    def _take_with_content(self, found: RecoveredSet, path: Path, kind: Kind, why: str) -> str:
        """Record that a path with content is reused or merged, and return ""; or return the reason against that."""
        if reuse := self._request.reuse:
            why = self._why_not_reused(found, path, reuse)
            if not why:
                self._record.occupied.append(str(path))
            return why
        if not self._must_stay(path):
            return why
        self._record.merged.append(str(path))
        # Otherwise the different files stay and are named: they may be newer than those of the stores.
        if not found.incomplete and (kind is Kind.FOLDER or self.can_keep_aside()):
            self._record.occupied.append(str(path))
        return ""

    def _must_stay(self, path: Path) -> bool:
        """Decide whether a set is merged into its original path, whose content cannot be moved away.

        That holds for a mount point or a volume, and for a folder that has nothing but the database or the settings.
        """
        if path.parent == self._request.folder or not os.access(path, os.W_OK):
            return False
        own = inside(path, self.own_folders())
        if b"." in own:
            return False
        return bool(_has_only(path, own) or mounted_within(path) or is_volume(path))

    def can_keep_aside(self) -> bool:
        """Decide whether files can be set aside next to the data folder, and would last there.

        In a container, the data folder can be a volume whose parent is read-only, or is deleted at the exit.
        """
        parent = existing_parent(self._aside)
        return os.access(parent, os.W_OK) and not ends_with_container(parent)

    def own_folders(self) -> list[Path]:
        """List the folders that no set may touch: those of the database, the settings, and the files set aside."""
        data_dir = self._request.data_dir
        settings = self._request.settings
        return [data_dir, data_dir / "pg_wal", *links(data_dir).values(), self._aside, *filter(None, [settings])]

    def _why_not_reused(self, found: RecoveredSet, path: Path, reuse: Reuse) -> str:
        """Return the reason why ``--reuse`` must not take this existing path for the set, or "" if it may."""
        if found.incomplete:
            return "may have files of this moment that the stores lack"
        if found.name not in reuse.exclude and path.parent != self._request.folder:
            return "has files, and the settings have no [[files]] table for it"
        excluded = excluding(reuse.exclude.get(found.name, ()))
        own = (*self.own_folders(), reuse.settings)
        if any(name == b"." or not excluded(name) for name in inside(path, own)):
            return "contains the database or the settings"
        return ""


def _has_only(folder: Path, own: Sequence[bytes]) -> bool:
    """Decide whether each entry of a folder leads to one of the relative paths in ``own``.

    It is not enough that the folder contains them: /etc can have the settings, among much else.
    """
    names = {os.fsdecode(each.partition(b"/")[0]) for each in own}
    return bool(names) and all(each.name in names for each in folder.iterdir())


def _obstacle(path: Path, kind: Kind) -> str:
    """Return the reason why a set cannot be written to this path, such as "is not empty", or "" if it can.

    A link at the path is followed, as the agent does.
    """
    try:
        path = Path(os.path.realpath(path))
        if path.exists() and (kind is not Kind.FOLDER or not path.is_dir()):
            return _EXISTS
        if path.exists() and any(each.name != "lost+found" for each in path.iterdir()):
            return NOT_EMPTY
        parent = existing_parent(path)
        return "" if parent.is_dir() and os.access(parent, os.W_OK | os.X_OK) else "cannot be written"
    except OSError as error:
        return f"cannot be read ({error.strerror})"
