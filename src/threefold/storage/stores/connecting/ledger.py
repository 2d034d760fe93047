"""Shares the history of a server among the processes of a machine, in one small file for each user.

The files are in /dev/shm. All users can write there, also in the sandbox of the services, and a full disk does not
matter. A reboot empties it, as it resets the monotonic clock. A name includes the network namespace, because another
namespace has other servers and another source address. The files hold no secret, and all users can read them.

A process trusts the files of its own user and of root. policy.py says what it takes from the others. An invalid file
is ignored, and a history that cannot be written stays in the process's memory.
"""

from __future__ import annotations

import json
import os
import socket
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.disk.file_lock import opened, try_lock
from threefold.storage.stores.connecting import policy
from threefold.storage.stores.connecting.policy import Attempt, History, Outcome, Streak

FOLDER_VARIABLE: Final = "THREEFOLD_ATTEMPTS_DIR"
_MAX_BYTES: Final = 32 << 10
_LOCK_TRIES: Final = 50  # of a millisecond each: any user can hold the lock, and so can a stopped process
_SO_NETNS_COOKIE: Final = 71

_unsaved: dict[Path, History] = {}


class Ledger:
    """The files about one server."""

    def __init__(self, host: str, port: int, clock: Clock) -> None:
        self._clock = clock
        self._folder = Path(os.environ.get(FOLDER_VARIABLE) or "/dev/shm")  # noqa: S108 (see the module's docstring)
        server = sha256(f"{_network_namespace()} {host} {port}".encode()).hexdigest()[:24]
        self._prefix = f"threefold-attempts-{server}-"
        self._own = self._folder / f"{self._prefix}{os.geteuid()}"

    def read(self, *, with_others: bool = True) -> History:
        """Return the machine's history. Without ``with_others``, it has only the files that are trusted."""
        trusted = {self._own.name, f"{self._prefix}0"}
        histories = [self._read_own(), *map(self._read_file, trusted - {self._own.name})]
        with suppress(OSError):
            names = os.listdir(self._folder) if with_others else []  # noqa: PTH208 (it may have many files)
            others = [name for name in names if name.startswith(self._prefix) and name not in trusted]
            histories += [policy.untrusted(self._read_file(name), self._clock.monotonic()) for name in others]
        return policy.merged(histories)

    def update(self, change: Callable[[History], History]) -> None:
        """Replace this user's history by what ``change`` makes of it. Other processes wait meanwhile."""
        with self._locked():
            before = self._read_own()
            if (after := change(before)) == before:
                return
            try:
                replace_file(self._own, json.dumps(astuple(after)), mode=READABLE, durable=False)
                _unsaved.pop(self._own, None)
            except OSError:
                _unsaved[self._own] = after

    def _read_own(self) -> History:
        """Return this user's history, with what this process could not write."""
        return policy.merged([_unsaved.get(self._own, History()), self._read_file(self._own.name)])

    def _read_file(self, name: str) -> History:
        """Read a history. It is empty unless the file is valid, and belongs to the user that its name ends with."""
        with (
            suppress(OSError, ValueError, TypeError, AttributeError, OverflowError, RecursionError),
            opened(self._folder / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK) as descriptor,
        ):
            found = os.fstat(descriptor)
            if stat.S_ISREG(found.st_mode) and found.st_nlink <= 1 and name == f"{self._prefix}{found.st_uid}":
                return _decode(os.read(descriptor, _MAX_BYTES), self._clock.monotonic())
        return History()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the folder if that is possible soon. Without the lock, two processes may take the same turn."""
        with ExitStack() as closing:
            with suppress(OSError):
                descriptor = closing.enter_context(opened(self._folder))
                for _ in range(_LOCK_TRIES):
                    if try_lock(descriptor):
                        break
                    time.sleep(0.001)
            yield


def _decode(content: bytes, now: float) -> History:
    """Parse a file. Raises an error for an invalid one, and for one with a time that has not come yet."""

    def past(value: Any) -> float:
        if not float(value) <= now:
            raise ValueError("a time of another clock")
        return float(value)

    attempts, streaks, limited_at, address, address_at = json.loads(content)
    return History(
        attempts=tuple(Attempt(past(at), Outcome(outcome), str(login)) for at, outcome, login in attempts),
        streaks={
            name: Streak(past(at), Outcome(outcome), past(since), past(banned_at))
            for name, (at, outcome, since, banned_at) in streaks.items()
        },
        limited_at=past(limited_at),
        address=str(address),
        address_at=past(address_at),
    )


def _network_namespace() -> str:
    """Identify the network namespace: by its cookie, which is never reused, or before Linux 5.14 by its inode."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        return probe.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8).hex()
    with suppress(OSError):
        return str(Path("/proc/self/ns/net").stat().st_ino)
    return ""
