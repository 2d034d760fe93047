"""Reads and writes files with secrets, which have mode 600. A write that fails leaves no incomplete file."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from pathlib import Path

from threefold.kernel.disk.atomic_file import owner_of, replace_file, sync_folder
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.parsing import text_file


def read(path: Path, *, hint: str = "") -> bytes:
    """Return the content of a file with a secret.

    Raises BadInput if it is unreadable, Refused if others may read it.
    """
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            secret = text_file.read_limited(file, path)
    except OSError as error:
        raise text_file.cannot_read(path, error, hint) from None
    # Only the mode is checked, not the owner: root may run a command with the files of a service user.
    if stat.S_IMODE(mode) & 0o077:
        raise Refused(f"other users may read the secret file {path}", hint=f"chmod 600 {path}")
    return secret


def write_new(path: Path, text: str) -> None:
    """Create a file with a secret atomically, readable only for its owner.

    Raises Refused if the file exists, and BadInput if it cannot be written.
    """
    try:
        _check_absent(path)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".new", dir=path.parent)
        temporary = Path(name)
        try:
            _write(descriptor, text)
            _publish(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        sync_folder(path.parent)
    except OSError as error:
        raise _write_error(path, error) from None


def replace(path: Path, text: str) -> None:
    """Replace a file with a secret atomically, and keep its owner. Raises BadInput if it cannot be written."""
    try:
        replace_file(path, text, owner=owner_of(path))
    except OSError as error:
        raise _write_error(path, error) from None


def _check_absent(path: Path) -> None:
    """Raise Refused if ``path`` exists, also as a broken link, so that no secret is overwritten."""
    if os.path.lexists(path):
        raise Refused(f"{path} already exists", hint="choose another file; existing files are not overwritten")


def _publish(temporary: Path, path: Path) -> None:
    """Give the complete ``temporary`` file the name ``path``, without overwriting an existing file.

    A hard link does that, because it fails if the name exists. FAT, as on a USB stick, can only rename.
    """
    try:
        os.link(temporary, path)
    except OSError as error:
        _check_absent(path)
        if error.errno not in {errno.EPERM, errno.ENOTSUP, errno.ENOSYS}:
            raise
        temporary.rename(path)


def _write(descriptor: int, text: str) -> None:
    """Write the text to an open file, flush it to disk, and close the file."""
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def _write_error(path: Path, error: OSError) -> BadInput:
    """Build the user's error for a file that cannot be written."""
    return BadInput(f"cannot write {path}: {(error.strerror or 'unknown reason').lower()}")
