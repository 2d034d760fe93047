"""Writes the small files of a data folder durably, and explains to the user why a write has failed."""

from __future__ import annotations

import errno
import locale
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from threefold.kernel.disk.atomic_file import owner_of, replace_file
from threefold.kernel.errors import BadInput, Unavailable

DRAFT_SUFFIX: Final = ".new"  # ends the name of a file until it is complete


def write_durably(path: Path, content: str | bytes) -> None:
    """Create or replace a file atomically and sync it to disk. An existing file keeps its owner."""
    owner = owner_of(path) if os.geteuid() == 0 else None  # PostgreSQL's user has to be able to read the new file
    # As `Path.read_text` has decoded it, so that the bytes of PostgreSQL's settings survive in any locale.
    encoding = locale.getpreferredencoding(do_setlocale=False)
    body = content.encode(encoding, errors="surrogateescape") if isinstance(content, str) else content
    replace_file(path, body, owner=owner, draft_name=path.name + DRAFT_SUFFIX)


@contextmanager
def disk_errors(folder: Path) -> Iterator[None]:
    """Turn an OSError in the block into an error for the user, with a hint.

    A full disk gives Unavailable, and anything else BadInput. ``folder`` is named in the message.
    """
    try:
        yield
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise Unavailable(
                f"the disk of {folder} is full",
                hint="free disk space and run the same command again: it continues where it stopped; or delete the "
                "folder",
            ) from None
        raise BadInput(
            f"cannot write {error.filename or folder}: {error.strerror}", hint="check the folder and its permissions"
        ) from None
