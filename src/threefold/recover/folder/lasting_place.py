"""Finds the reasons why a folder is no place for a production database. Links are followed."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_TEMPORARY: Final = ("/tmp", "/var/tmp", "/dev/shm", "/run")  # noqa: S108 - only compared


def temporary_parent(folder: Path) -> Path | None:
    """Return the temporary folder, such as /tmp, that contains ``folder``, or None if there is none.

    A reboot or a cleaner empties such a folder.
    """
    return parent_among(folder, map(Path, (*_TEMPORARY, tempfile.gettempdir())))


def parent_among(folder: Path, parents: Iterable[Path]) -> Path | None:
    """Return the first of ``parents`` that contains ``folder`` or a link on the way to it, or None.

    The root folder never counts as a parent.
    """
    places = [Path(os.path.realpath(folder))]
    if ".." not in folder.parts:
        places += [Path(os.path.realpath(each.parent), each.name) for each in (folder, *folder.absolute().parents)]
    for parent in parents:
        real = Path(os.path.realpath(parent))
        if real != real.parent and any(each.is_relative_to(real) for each in places):
            return parent
    return None
