"""Creates a file that exists only in memory, to share data with another process."""

from __future__ import annotations

import os
from typing import Final

_MFD_CLOEXEC: Final = 1


def memory_file(name: str, *, inheritable: bool = False) -> int:
    """Return the descriptor of a new, empty file. Raises OSError.

    conda-forge's Python, which the packages have, is built for an old C library, and so lacks the call.
    """
    flags = 0 if inheritable else _MFD_CLOEXEC
    if create := getattr(os, "memfd_create", None):
        return int(create(name, flags))
    import ctypes  # noqa: PLC0415 - other builds of Python save its memory

    descriptor = int(ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), flags))
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
