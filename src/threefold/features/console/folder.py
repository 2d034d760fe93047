"""The console's folder: the lock of the running console and the URL at which it last served."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput, Refused

LOCK: Final = "console.lock"


def create_folder(folder: Path) -> None:
    """Other users may pass through it: under root, the PostgreSQL of a copy has another user. Raises BadInput."""
    try:
        folder.mkdir(mode=0o711, parents=True, exist_ok=True)
    except OSError as error:
        raise _unusable(folder, error) from None


@contextmanager
def locked(folder: Path) -> Iterator[int]:
    """Hold the lock of the console's folder, and yield its descriptor. Raises Refused if another console has it."""
    try:
        file = (folder / LOCK).open("a")
    except OSError as error:
        raise _unusable(folder, error) from None
    with file:
        if not try_lock(file.fileno()):
            hint = "to print its links, repeat this command with --link"
            raise Refused(f"a console already runs with the folder {folder}", hint=hint)
        yield file.fileno()


def note_url(folder: Path, url: str) -> None:
    (folder / LOCK).write_text(url)


def last_url(folder: Path) -> str:
    """Return the URL at which a console with this folder last served, or "" if none has."""
    with suppress(OSError):
        return (folder / LOCK).read_text()
    return ""


def _unusable(folder: Path, error: OSError) -> BadInput:
    return BadInput(
        f"cannot use {folder} for the console: {error.strerror}",
        hint="run the command as the folder's owner, or set [console] folder or THREEFOLD_CONSOLE__FOLDER",
    )
