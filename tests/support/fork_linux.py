"""Wraps the Linux system calls that make a forked process look like one that its requester has started."""

from __future__ import annotations

import ctypes
import os
import signal
import struct
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

_SYS_CLONE = {"x86_64": 56, "aarch64": 220}.get(os.uname().machine, 0)
_CLONE_PARENT, _CLONE_CHILD_CLEARTID, _CLONE_CHILD_SETTID = 0x8000, 0x200000, 0x1000000  # linux/sched.h
_PR_SET_MM, _PR_SET_MM_MAP, _PR_GET_TID_ADDRESS = 35, 14, 40  # linux/prctl.h

_libc = ctypes.PyDLL(None, use_errno=True)  # its calls keep the interpreter's lock, as a fork must
_libc.sbrk.restype = _libc.malloc.restype = _libc.syscall.restype = ctypes.c_long


@cache
def is_supported() -> bool:
    """Say whether the other functions work here. They need glibc, and a kernel with CONFIG_CHECKPOINT_RESTORE."""
    if sys.platform != "linux" or not _SYS_CLONE or not hasattr(_libc, "gnu_get_libc_version"):
        return False
    return bool(_thread_id_address())


def _thread_id_address() -> int:
    """Return where glibc keeps the id of this thread, or 0 if the kernel does not tell."""
    address = ctypes.c_ulong()
    _libc.prctl(_PR_GET_TID_ADDRESS, ctypes.byref(address), 0, 0, 0)
    return address.value


def _call(function: str, *arguments: int) -> int:
    result: int = getattr(_libc, function)(*map(ctypes.c_ulong, arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), function)
    return result


def fork_sibling() -> int:
    """Fork like `os.fork`, but make the new process a child of this one's parent. The caller has only one thread."""
    flags = _CLONE_PARENT | _CLONE_CHILD_SETTID | _CLONE_CHILD_CLEARTID | signal.SIGCHLD
    address = _thread_id_address()
    ctypes.pythonapi.PyOS_BeforeFork()
    pid = _call("syscall", _SYS_CLONE, flags, 0, 0, address, address)  # x86 reads the first address, and ARM the second
    if pid:
        ctypes.pythonapi.PyOS_AfterFork_Parent()
    else:
        ctypes.pythonapi.PyOS_AfterFork_Child()
    return pid


def show_in_proc(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Set /proc/self/cmdline and /proc/self/environ, by which Threefold and the tests recognise processes."""
    words = os.fsencode("".join(f"{word}\0" for word in command))
    text = words + os.fsencode("".join(f"{name}={value}\0" for name, value in environment.items()))
    start = _call("malloc", len(text))
    ctypes.memmove(start, text, len(text))
    areas = (start, start + len(words), start + len(words), start + len(text))
    # struct prctl_mm_map also has the bounds of the code, the data, the heap and the stack. proc(5) numbers the fields.
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), start=3))
    unchanged = [*(int(stat[field]) for field in (26, 27, 45, 46, 47)), _call("sbrk", 0), int(stat[28])]
    layout = struct.pack("12QIi", *unchanged, *areas, 0, 0, -1)
    buffer = ctypes.create_string_buffer(layout)
    _call("prctl", _PR_SET_MM, _PR_SET_MM_MAP, ctypes.addressof(buffer), len(layout), 0)
