"""Restricts a process with Linux's seccomp and Landlock. Both need no privileges, and children inherit them for good.

A network namespace would not do: it does not cover the Unix sockets of a server on the same machine, and containers
seldom allow it. PostgreSQL only accepts connections, so the seccomp filter can deny connect() altogether. It also
denies the ways to send without connect(): datagram sockets, all sockets but Unix ones, and io_uring. Landlock limits
writes to the drill's folder, which keeps a trigger away from production's files and from a mail spool.

The application's command has to connect to the copy. Landlock limits its TCP connections to a list of ports, and a
second filter denies it all other sockets. A mount namespace, or else Landlock, keeps it away from production's files.

The functions that the methods `for_...` return run between fork and exec, so they take no locks.

As the proof of the isolation, a superuser in the copy tries to reach the drill's listeners over TCP, over a Unix
socket, and with a program.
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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any, Final, NamedTuple


class _Calls(NamedTuple):
    """The audit architecture of a machine, and its numbers of system calls."""

    architecture: int
    socket: int
    socketpair: int
    connect: int
    sendto: int
    sendmsg: int
    sendmmsg: int


_Line = tuple[int, int, str | None, str | None]  # operation, operand, label if true, label if false; None: next line
_MACHINES: Final = {
    "x86_64": _Calls(0xC000003E, 41, 53, 42, 44, 46, 307),
    "aarch64": _Calls(0xC00000B7, 198, 199, 203, 206, 211, 269),
}
_IO_URING_SETUP, _CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 425, 444, 445, 446  # the same on all machines
_X32_CALLS: Final = 0x40000000
# linux/prctl.h, linux/seccomp.h, linux/filter.h
_SET_PDEATHSIG, _SET_SECCOMP, _SET_NO_NEW_PRIVS, _MODE_FILTER = 1, 22, 38, 2
_LOAD, _AND, _IF_EQUAL, _IF_AT_LEAST, _IF_ANY_BIT, _RETURN = 0x20, 0x54, 0x15, 0x35, 0x45, 0x06
_ALLOW, _DENY = 0x7FFF0000, 0x00050000 | errno.EPERM
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, (16, 24, 32, 40)  # offsets in seccomp_data
_LOAD_TYPE: Final = ((_LOAD, _ARGUMENTS[1], None, None), (_AND, 0xF, None, None))  # of a socket, without its flags
_AF_NETLINK, _MSG_FASTOPEN = 16, 0x20000000
# linux/landlock.h. `_CHANGES`: write, remove, make, refer.
_WRITE_FILE, _CHANGES, _TRUNCATE, _CONNECT_TCP = 1 << 1, 0b11_1111_1111_0010, 1 << 14, 1 << 1
_EXECUTE, _READ_FILE = 1 << 0, 1 << 2
_OF_A_FILE: Final = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE
_PATH_RULE, _PORT_RULE = 1, 2
_WITH_REFER, _WITH_TRUNCATE, _WITH_NETWORK = 2, 3, 4  # versions of its interface
# linux/sched.h, linux/mount.h, linux/prctl.h, linux/capability.h
_NEW_MOUNTS, _NEW_USERS, _BIND, _RECURSIVE, _PRIVATE = 0x20000, 0x10000000, 1 << 12, 1 << 14, 1 << 18
_SET_DUMPABLE, _DROP_CAPABILITY, _SYS_PTRACE, _SYS_ADMIN = 4, 24, 19, 21

_Rules = Mapping[Path, int]  # the rights below each path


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

    @property
    def limits_commands(self) -> bool:
        return self.seccomp and self.limits_tcp

    def for_server(self, folder: Path) -> Callable[[], None]:
        """No connections, and writes only in ``folder``. PostgreSQL shuts down when this process ends."""
        return self._restriction(self._writes_in(folder), _server_filter() if self.seccomp else b"", signal.SIGQUIT)

    def for_client(self, folder: Path) -> Callable[[], None]:
        """No TCP connections, and writes only in ``folder``."""
        return self._restriction(self._writes_in(folder), b"", signal.SIGKILL)

    def for_command(
        self, ports: Collection[int], denied: Collection[Path] = (), own: Iterable[Path] = ()
    ) -> Callable[[], None]:
        """No connections but TCP to ``ports``, of any host. Only if `limits_commands`.

        No file is read or written in ``denied``, except in ``own``. Landlock can only allow, so everything beside these
        paths is allowed. The folders above them then take no new entries.
        """
        rights = _CHANGES | _OF_A_FILE
        allowed = [*_beside(denied), *own] if denied else []
        rules = {path: rights if os.path.isdir(path) else _OF_A_FILE for path in allowed}  # noqa: PTH112 - never raises
        return self._restriction(rules, _command_filter(), signal.SIGKILL, ports)

    def _writes_in(self, folder: Path) -> _Rules:
        return {folder: _CHANGES | (_TRUNCATE if self.landlock >= _WITH_TRUNCATE else 0), Path(os.devnull): _WRITE_FILE}

    def _restriction(
        self, allowed: _Rules, instructions: bytes, at_parents_end: int, ports: Collection[int] = ()
    ) -> Callable[[], None]:
        """A right that ``allowed`` names is denied elsewhere."""
        if sys.platform != "linux":
            return lambda: None
        libc, parent = _libc(), os.getpid()
        prctl, syscall = libc.prctl, libc.syscall
        code = ctypes.create_string_buffer(instructions)
        changes = reduce(or_, allowed.values(), 0)
        handled = struct.pack("QQ", changes, _CONNECT_TCP) if self.limits_tcp else struct.pack("Q", changes)

        def restrict() -> None:
            _call(prctl, _SET_PDEATHSIG, at_parents_end, 0, 0, 0)
            if os.getppid() != parent:
                raise ProcessLookupError
            _call(prctl, _SET_NO_NEW_PRIVS, 1, 0, 0, 0)
            if self.limits_writes:
                rules = _call(syscall, _CREATE_RULESET, handled, len(handled), 0)
                for path, rights in allowed.items():
                    with suppress(FileNotFoundError, PermissionError):  # without its rule, a path is denied
                        opened = os.open(path, os.O_PATH)
                        _call(syscall, _ADD_RULE, rules, _PATH_RULE, struct.pack("=Qi", rights, opened), 0)
                        os.close(opened)
                for port in ports:
                    _call(syscall, _ADD_RULE, rules, _PORT_RULE, struct.pack("QQ", _CONNECT_TCP, port), 0)
                _call(syscall, _RESTRICT_SELF, rules, 0)
            if instructions:
                program = struct.pack("HP", len(instructions) // 8, ctypes.addressof(code))
                _call(prctl, _SET_SECCOMP, _MODE_FILTER, program, 0, 0)

        return restrict


def with_mounts(mounted: Mapping[Path, Path], then: Callable[[], None] | None) -> Callable[[], None]:
    """The process sees each value at the path of its key. Other processes see no change."""
    libc, user, group = _libc(), os.geteuid(), os.getegid()
    maps = {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}

    def mount() -> None:
        folder = Path.cwd()
        _call(libc.unshare, _NEW_MOUNTS | (_NEW_USERS if user else 0))
        if user:
            _call(libc.prctl, _SET_DUMPABLE, 1, 0, 0, 0)  # otherwise these files belong to root
            for name, text in maps.items():
                Path("/proc/self", name).write_bytes(text.encode())
        _call(libc.mount, 0, b"/", 0, _RECURSIVE | _PRIVATE, 0)  # or the next mounts would appear in production
        for target, source in mounted.items():
            _call(libc.mount, bytes(source), bytes(target), 0, _BIND, 0)
        os.chdir(folder)  # it may have been one of production's
        for capability in (_SYS_ADMIN, _SYS_PTRACE):  # root could unmount, or use /proc/PID/root
            _call(libc.prctl, _DROP_CAPABILITY, capability, 0, 0, 0)
        if then is not None:
            then()

    return mount


def _beside(paths: Collection[Path]) -> Iterator[Path]:
    """The other entries of the folders above ``paths``. A link needs no rule, because that of its target applies."""
    above = {parent for path in paths for parent in path.parents}
    for folder in above:
        if not any(folder.is_relative_to(path) for path in paths):
            with suppress(OSError), os.scandir(folder) as entries:
                found = (Path(entry) for entry in entries if not entry.is_symlink())
                yield from (path for path in found if path not in above and path not in paths)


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


def _server_filter() -> bytes:
    calls = _MACHINES[platform.machine()]
    return _assembled(
        (_IF_EQUAL, calls.connect, "deny", None),
        (_IF_EQUAL, calls.socket, "socket", None),
        (_IF_EQUAL, calls.socketpair, "socket", "allow"),
        "socket",
        (_LOAD, _ARGUMENTS[0], None, None),
        (_IF_EQUAL, socket.AF_UNIX, None, "deny"),
        *_LOAD_TYPE,
        (_IF_EQUAL, socket.SOCK_STREAM, "allow", "deny"),
    )


def _command_filter() -> bytes:
    """Leaves only the connections that Landlock sees: TCP, opened with connect(). Netlink lists the interfaces."""
    calls = _MACHINES[platform.machine()]
    return _assembled(
        (_IF_EQUAL, calls.sendto, "fourth", None),
        (_IF_EQUAL, calls.sendmmsg, "fourth", None),
        (_IF_EQUAL, calls.sendmsg, "third", None),
        (_IF_EQUAL, calls.socketpair, "pair", None),
        (_IF_EQUAL, calls.socket, None, "allow"),
        (_LOAD, _ARGUMENTS[0], None, None),
        (_IF_EQUAL, _AF_NETLINK, "allow", None),
        (_IF_EQUAL, socket.AF_INET, "internet", None),
        (_IF_EQUAL, socket.AF_INET6, "internet", "deny"),
        "internet",
        *_LOAD_TYPE,
        (_IF_EQUAL, socket.SOCK_STREAM, None, "deny"),
        (_LOAD, _ARGUMENTS[2], None, None),
        (_IF_EQUAL, 0, "allow", None),
        (_IF_EQUAL, socket.IPPROTO_TCP, "allow", "deny"),
        "pair",  # one for datagrams can send to any Unix socket
        *_LOAD_TYPE,
        (_IF_EQUAL, socket.SOCK_STREAM, "allow", None),
        (_IF_EQUAL, socket.SOCK_SEQPACKET, "allow", "deny"),
        "third",
        (_LOAD, _ARGUMENTS[2], None, None),
        (_IF_ANY_BIT, _MSG_FASTOPEN, "deny", "allow"),
        "fourth",
        (_LOAD, _ARGUMENTS[3], None, None),
        (_IF_ANY_BIT, _MSG_FASTOPEN, "deny", "allow"),
    )


def _assembled(*rules: _Line | str) -> bytes:
    """The BPF program. The rules begin with the number of the call loaded. A text is the label of the next line."""
    program: list[_Line | str] = [
        (_LOAD, _ARCHITECTURE, None, None),
        (_IF_EQUAL, _MACHINES[platform.machine()].architecture, None, "deny"),
        (_LOAD, _NUMBER, None, None),
        (_IF_AT_LEAST, _X32_CALLS, "deny", None),
        (_IF_EQUAL, _IO_URING_SETUP, "deny", None),
        *rules,
        "allow",
        (_RETURN, _ALLOW, None, None),
        "deny",
        (_RETURN, _DENY, None, None),
    ]
    lines: list[_Line] = []
    labels = {}
    for each in program:
        if isinstance(each, str):
            labels[each] = len(lines)
        else:
            lines.append(each)
    return b"".join(
        struct.pack("HBBI", operation, *(labels[to] - number - 1 if to else 0 for to in jumps), operand)
        for number, (operation, operand, *jumps) in enumerate(lines)
    )
