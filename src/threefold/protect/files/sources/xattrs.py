"""Reads the extended attributes that are stored. An entry is an open descriptor, or a path that is not followed."""

from __future__ import annotations

import errno
import os
from typing import Final

from threefold.storage.files import extended_attributes

_ABSENT: Final = {errno.ENODATA, errno.EOPNOTSUPP, errno.ENOSYS}
_REFUSED: Final = {errno.EACCES, errno.EINVAL, errno.EPERM}  # network and FUSE file systems give each of these
SUPPORTED: Final = hasattr(os, "listxattr")  # only on Linux


def names_of(entry: int | bytes) -> list[bytes]:
    """Return the sorted names of an entry's extended attributes, as far as they are of a kind that is stored.

    A file system that lacks or refuses them gives none. Raises OSError.
    """
    try:
        names = os.listxattr(entry, follow_symlinks=isinstance(entry, int)) if SUPPORTED else None
    except OSError as error:
        if error.errno == errno.E2BIG:  # the kernel lists at most 64 kB of names
            return list(extended_attributes.ACLS)
        if error.errno not in _ABSENT | _REFUSED:
            raise
        return []
    return sorted(filter(extended_attributes.is_stored, map(os.fsencode, names))) if names else []


def read(entry: int | bytes) -> dict[bytes, bytes]:
    """Read an entry's extended attributes, and return their values by name.

    Those that are unreadable or too large are listed under `LEFT_OUT`. Raises OSError.
    """
    items, left_out, room = {}, [], extended_attributes.MAX_BYTES
    for name in names_of(entry):
        try:
            value = os.getxattr(entry, name, follow_symlinks=isinstance(entry, int))
        except OSError as error:
            if error.errno in _ABSENT:
                continue
            if name in extended_attributes.ACLS or error.errno not in _REFUSED | {errno.E2BIG}:
                raise
            left_out.append(name)
            continue
        if name in extended_attributes.ACLS:
            items[name] = value
        elif len(value) <= room:
            items[name], room = value, room - len(value)
        else:
            left_out.append(name)
    return items | {extended_attributes.LEFT_OUT: b"\0".join(left_out)} if left_out else items
