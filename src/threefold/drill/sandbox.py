"""Restricts a process with Linux's seccomp and Landlock. Both need no privileges, and children inherit them for good.

A network namespace would not do: it does not cover the Unix sockets of a server on the same machine, and containers
seldom allow it. PostgreSQL only accepts connections, so the seccomp filter can deny connect() altogether. It also
denies the ways to send without connect(): datagram sockets, all sockets but Unix ones, and io_uring. Landlock limits
writes to the drill's folder, which keeps a trigger away from production's files and from a mail spool.

The functions that `for_server` and `for_client` return run between fork and exec, so they take no locks.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

# By machine: the audit architecture, and the numbers of socket, socketpair and connect.
_MACHINES: Final = {"x86_64": (0xC000003E, 41, 53, 42), "aarch64": (0xC00000B7, 198, 199, 203)}
_IO_URING_SETUP, _CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 425, 444, 445, 446  # the same on all machines
_X32_CALLS: Final = 0x40000000
# linux/prctl.h, linux/seccomp.h, linux/filter.h
_SET_PDEATHSIG, _SET_SECCOMP, _SET_NO_NEW_PRIVS, _MODE_FILTER = 1, 22, 38, 2
_LOAD, _AND, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x54, 0x15, 0x35, 0x06
_ALLOW, _DENY = 0x7FFF0000, 0x00050000 | errno.EPERM
_NUMBER, _ARCHITECTURE, _DOMAIN, _TYPE = 0, 4, 16, 24  # offsets in seccomp_data
# linux/landlock.h. `_CHANGES`: write, remove, make, refer.
_WRITE_FILE, _CHANGES, _TRUNCATE, _CONNECT_TCP = 1 << 1, 0b11_1111_1111_0010, 1 << 14, 1 << 1
_WITH_REFER, _WITH_TRUNCATE, _WITH_NETWORK = 2, 3, 4  # versions of its interface


@dataclass(frozen=True, slots=True)
class Sandbox:
    """What this machine allows. ``landlock``: the version of its interface; 0: none."""

    seccomp: bool = False
    landlock: int = 0

    @classmethod
    def of_this_machine(cls) -> Sandbox:
        if sys.platform != "linux" or platform.machine() not in _MACHINES or sys.maxsize < 2**32:
            return cls()
        version = max(int(_libc().syscall(*map(ctypes.c_long, (_CREATE_RULESET, 0, 0, 1)))), 0)
        return cls(_works(cls(seccomp=True)), version if _works(cls(landlock=version)) else 0)

    @property
    def limits_writes(self) -> bool:
        return self.landlock >= _WITH_REFER

    @property
    def limits_tcp(self) -> bool:
        return self.landlock >= _WITH_NETWORK

    def for_server(self, folder: Path) -> Callable[[], None]:
        """No connections, and writes only in ``folder``. PostgreSQL shuts down when this process ends."""
        return self._restriction(folder, _filter() if self.seccomp else b"", signal.SIGQUIT)

    def for_client(self, folder: Path) -> Callable[[], None]:
        """No TCP connections, and writes only in ``folder``."""
        return self._restriction(folder, b"", signal.SIGKILL)

    def _restriction(self, folder: Path, instructions: bytes, at_parents_end: int) -> Callable[[], None]:
        if sys.platform != "linux":
            return lambda: None
        libc, parent = _libc(), os.getpid()
        prctl, syscall = libc.prctl, libc.syscall
        code = ctypes.create_string_buffer(instructions)
        changes = _CHANGES | (_TRUNCATE if self.landlock >= _WITH_TRUNCATE else 0)
        handled = struct.pack("QQ", changes, _CONNECT_TCP) if self.limits_tcp else struct.pack("Q", changes)

        def restrict() -> None:
            _call(prctl, _SET_PDEATHSIG, at_parents_end, 0, 0, 0)
            if os.getppid() != parent:
                raise ProcessLookupError
            _call(prctl, _SET_NO_NEW_PRIVS, 1, 0, 0, 0)
            if self.limits_writes:
                rules = _call(syscall, _CREATE_RULESET, handled, len(handled), 0)
                for path, rights in ((folder, changes), (os.devnull, _WRITE_FILE)):
                    _call(syscall, _ADD_RULE, rules, 1, struct.pack("=Qi", rights, os.open(path, os.O_PATH)), 0)
                _call(syscall, _RESTRICT_SELF, rules, 0)
            if instructions:
                program = struct.pack("HP", len(instructions) // 8, ctypes.addressof(code))
                _call(prctl, _SET_SECCOMP, _MODE_FILTER, program, 0, 0)

        return restrict


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _call(function: Any, *arguments: int | bytes) -> int:
    result = int(function(*(each if isinstance(each, bytes) else ctypes.c_long(each) for each in arguments)))
    if result < 0:
        raise OSError(ctypes.get_errno(), "cannot restrict the process")
    return result


def _works(sandbox: Sandbox) -> bool:
    try:
        subprocess.run(["/bin/sh", "-c", ":"], preexec_fn=sandbox.for_server(Path("/")), check=True)
    except (OSError, subprocess.SubprocessError):
        return False
    return True


def _filter() -> bytes:
    """The BPF program. A line is (operation, operand, result if true, result if false); None: the next line."""
    architecture, new_socket, socket_pair, connect = _MACHINES[platform.machine()]
    lines: list[tuple[int, int, str | None, str | None]] = [
        (_LOAD, _ARCHITECTURE, None, None),
        (_IF_EQUAL, architecture, None, "deny"),
        (_LOAD, _NUMBER, None, None),
        (_IF_AT_LEAST, _X32_CALLS, "deny", None),
        (_IF_EQUAL, connect, "deny", None),
        (_IF_EQUAL, _IO_URING_SETUP, "deny", None),
        (_IF_EQUAL, new_socket, "socket", None),
        (_IF_EQUAL, socket_pair, "socket", "allow"),
    ]
    targets = {"socket": len(lines)}
    lines += [
        (_LOAD, _DOMAIN, None, None),
        (_IF_EQUAL, socket.AF_UNIX, None, "deny"),
        (_LOAD, _TYPE, None, None),
        (_AND, 0xF, None, None),
        (_IF_EQUAL, socket.SOCK_STREAM, "allow", "deny"),
    ]
    targets |= {"allow": len(lines), "deny": len(lines) + 1}
    lines += [(_RETURN, _ALLOW, None, None), (_RETURN, _DENY, None, None)]
    return b"".join(
        struct.pack("HBBI", operation, *(targets[to] - number - 1 if to else 0 for to in jumps), operand)
        for number, (operation, operand, *jumps) in enumerate(lines)
    )
