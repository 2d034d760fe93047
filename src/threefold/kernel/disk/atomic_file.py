"""Replaces a small file so that a reader, also after a crash, finds the old content or the new one, never a part.

The last step makes the entries of the folder durable. Code that writes files in another way uses that step alone.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

PRIVATE: Final = 0o600
READABLE: Final = 0o644
_BY_UMASK: Final = 0o666


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk, so that a new, renamed or deleted file survives a power failure (fsync(2))."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class Owner(NamedTuple):
    """The numeric user and group that own a file."""

    uid: int
    gid: int


def owner_of(path: Path) -> Owner | None:
    """Return the owner of a file or folder, or None if it does not exist."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return Owner(found.st_uid, found.st_gid)


def replace_file(
    path: Path,
    content: str | bytes,
    *,
    mode: int | None = PRIVATE,
    owner: Owner | None = None,
    requires_owner: bool = True,
    durable: bool = True,
    draft_name: str = "",
) -> None:
    """Create or replace a file by writing a draft next to it and renaming that. Raises OSError.

    Text is written as UTF-8. With ``mode`` None, the umask decides who may read the file. Without ``requires_owner``,
    the file is also written if it cannot be given to ``owner``. Without ``durable``, nothing is synced, so a power
    failure can leave the file empty.

    The draft is ``.NAME.new``: processes that may write the same file at the same time must each give their own
    ``draft_name``. A link in the draft's place is removed and not followed, because root also writes into the folders
    of other users.
    """
    body = content.encode(errors="surrogateescape") if isinstance(content, str) else content
    draft = path.with_name(draft_name or f".{path.name}.new")
    draft.unlink(missing_ok=True)
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _BY_UMASK if mode is None else PRIVATE)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if owner is not None:
                _give(descriptor, owner, is_required=requires_owner)
            if mode is not None and mode != PRIVATE:
                os.fchmod(descriptor, mode)
            file.write(body)
            file.flush()
            if durable:
                os.fsync(descriptor)
        draft.replace(path)
    except OSError:
        with suppress(OSError):
            draft.unlink()
        raise
    if durable:
        sync_folder(path.parent)


def _give(descriptor: int, owner: Owner, *, is_required: bool) -> None:
    """Give an open file to its owner. Even root can be unable to, as in a container."""
    found = os.fstat(descriptor)
    try:
        if (found.st_uid, found.st_gid) != owner:
            os.fchown(descriptor, *owner)
    except OSError:
        if is_required:
            raise
