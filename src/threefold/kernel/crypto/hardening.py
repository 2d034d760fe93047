"""Protects master keys in memory from core dumps, and from other processes of the same user (debuggers, /proc/PID/mem).

It is called before a process reads a key (settings/master_keys.py) or creates one (host/init/create.py). It does not
protect against root or against swapping (docs/explanation/security.md).
"""

from __future__ import annotations

import ctypes
import resource
import sys
from typing import Final

_PR_SET_DUMPABLE: Final = 4  # linux/prctl.h


def keep_out_of_dumps() -> None:
    """Disable core dumps of this process. Its child processes (PostgreSQL) inherit this, and may enable them again."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard_limit))
    if sys.platform == "linux":
        # The kernel ignores the limit if it pipes dumps to a program (core_pattern "|..."). This setting always works.
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)
