"""Releases the pages of shared libraries that a long-running process has needed only for its start.

The loader's tables and the code that initialises a library are read once, and then stay in the process's memory. A
released page remains in the kernel's cache of files, and returns from there when it is used again.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

# A read-only mapping of a library in smaps (proc(5)). That of a deleted or replaced file does not match.
_MAPPING: Final = re.compile(rb"([0-9a-f]+)-([0-9a-f]+) r-[x-]p \S+ \S+ \S+ +(/.*\.so[.0-9]*)\n")


def release_library_pages() -> None:
    """Release the pages that equal those in the libraries' files. Does nothing on other systems than Linux."""
    with suppress(OSError):
        pinned = set(filter(_pin, set(_unchanged_mappings().values())))
        madvise = ctypes.CDLL(None).madvise
        # Only now are the addresses certain: no other thread can be loading or unloading a pinned library.
        for (start, end), path in _unchanged_mappings().items():
            if path in pinned:
                madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.MADV_DONTNEED)


def _pin(path: str) -> bool:
    """Keep a loaded library for the rest of the process. Returns False if it is not loaded."""
    try:
        ctypes.CDLL(path, mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    return True


def _unchanged_mappings() -> dict[tuple[int, int], str]:
    """Return the addresses and the file of each read-only mapping into which not even the loader has written."""
    changed_kib, mapping = Counter[tuple[int, int, str]](), None
    with Path("/proc/self/smaps").open("rb") as lines:
        for line in lines:
            if not line[:1].isupper():
                mapping = _MAPPING.fullmatch(line)
            elif mapping and line.startswith((b"Anonymous:", b"Swap:")):
                changed_kib[int(mapping[1], 16), int(mapping[2], 16), os.fsdecode(mapping[3])] += int(line.split()[1])
    if not changed_kib.total():
        return {}  # the loader always writes into some, so this is an emulation of Linux that does not count them
    return {(start, end): path for (start, end, path), kib in changed_kib.items() if not kib}
