"""Lets small state files be replaced on a full disk, with the room of files that were written in advance.

A spare file has an inode and a block. Overwriting and renaming it needs no further room, and is as atomic as any other
replacement. The replaced file becomes a spare, so that whatever fills the disk does not get its block. A file system
that copies on write can refuse even this, so callers must survive the error too.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import owner_of, replace_file, sync_folder
from threefold.kernel.disk.file_lock import opened

NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_COUNT: Final = 16


def overwrite(descriptor: int, content: bytes) -> None:
    """Replace the content of an open file without giving up its first block. Raises OSError."""
    if os.pwrite(descriptor, content, 0) < len(content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.ftruncate(descriptor, len(content))


class SpareFiles:
    """Writes and removes files without secrets in and below one folder, whose ``.spare`` has the spare files."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / local_files.SPARE_FILES
        self._spares = [self._folder / f"{number}.spare" for number in range(_COUNT)]

    def replace(self, path: Path, text: str, *, durable: bool = True) -> None:
        """Create or replace a file atomically. Root gives it to the owner of its folder. Raises OSError."""
        try:
            _write(path, text, durable=durable)
        except OSError as error:
            if error.errno not in NO_ROOM or not self._replace_by_spare(path, text):
                raise
        else:
            self.refill()

    def remove(self, path: Path) -> None:
        """Remove a file if it exists, and keep its room if a spare is missing. Raises OSError."""
        for spare in self._missing()[:1]:
            with suppress(OSError):
                path.rename(spare)
        path.unlink(missing_ok=True)

    def refill(self) -> None:
        """Create the missing spare files, as far as there is room."""
        with suppress(OSError):
            if not self._folder.is_dir():
                self._folder.mkdir()
                if os.geteuid() == 0 and (owner := owner_of(self._folder.parent)):
                    os.lchown(self._folder, *owner)
            for spare in self._missing():
                _write(spare, "\n", durable=False)

    def _missing(self) -> list[Path]:
        """Return the names that are free for a spare. A link in the folder's place has none: root may write here."""
        return [] if self._folder.is_symlink() else [each for each in self._spares if not os.path.lexists(each)]

    def _replace_by_spare(self, path: Path, text: str) -> bool:
        """Write the file into a spare, and return whether one could be used. A rename gives each to one process."""
        draft = _draft_of(path)
        for spare in self._spares:
            try:
                spare.rename(draft)
            except OSError:
                continue
            with opened(draft, os.O_WRONLY | os.O_NOFOLLOW) as descriptor:
                if os.fstat(descriptor).st_nlink > 1:  # another writer has not yet replaced it under its old name
                    draft.unlink()
                    continue
                try:
                    overwrite(descriptor, text.encode())
                    os.fsync(descriptor)
                except OSError:
                    draft.rename(spare)
                    raise
            with suppress(OSError):
                os.link(path, spare, follow_symlinks=False)
            draft.replace(path)
            sync_folder(path.parent)
            return True
        return False


def _draft_of(path: Path) -> Path:
    """Return a name of this process for the next version of a file: several processes may write it at once."""
    return path.with_name(f".{path.name}.{os.getpid()}")


def _write(path: Path, text: str, *, durable: bool) -> None:
    """Replace a file in the usual way, which needs room. Raises OSError."""
    owner = owner_of(path.parent) if os.geteuid() == 0 else None
    draft = _draft_of(path).name
    replace_file(path, text, mode=None, owner=owner, requires_owner=False, durable=durable, draft_name=draft)
