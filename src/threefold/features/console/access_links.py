"""The console's folder: the secrets of its two links, the lock of the running console, and its last URL.

The secrets of the operator's link and of the viewer's link are the console's only credentials. They are in a file of
the console's folder, so a link stays valid after a restart, and needs no store. The file is read for each request, so a
replaced link stops working immediately.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from threefold.kernel.disk import secret_file
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput, Damaged, Refused
from threefold.ui.web.secret_link import matches

LOCK: Final = "console.lock"

_SECRET: Final = re.compile(r"[0-9a-f]{32}")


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


class ConsoleRole(StrEnum):
    OPERATOR = "operator"
    VIEWER = "viewer"


class Links:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def secret(self, role: ConsoleRole) -> str:
        """Creates a missing one. Raises BadInput, Refused, Damaged."""
        if not os.path.lexists(self._file(role)):
            try:
                secret_file.write_new(self._file(role), _new_secret())
                self._give_to_owner(role)
            except Refused:  # another process has just created it
                pass
        text = secret_file.read(self._file(role)).decode(errors="replace").strip()
        if not _SECRET.fullmatch(text):
            raise Damaged(f"{self._file(role)} has no valid secret", hint=f"threefold console --replace-link {role}")
        return text

    def replace(self, role: ConsoleRole) -> None:
        secret_file.replace(self._file(role), _new_secret())
        self._give_to_owner(role)

    def role_of(self, given: str) -> ConsoleRole | None:
        return next((role for role in ConsoleRole if matches(given, self.secret(role))), None)

    def _file(self, role: ConsoleRole) -> Path:
        return self._folder / f"{role}.secret"

    def _give_to_owner(self, role: ConsoleRole) -> None:
        """root may print the links of a service that has another user."""
        owner = self._folder.stat()
        if os.geteuid() == 0:
            os.chown(self._file(role), owner.st_uid, owner.st_gid, follow_symlinks=False)


def _new_secret() -> str:
    return f"{secrets.token_hex(16)}\n"
