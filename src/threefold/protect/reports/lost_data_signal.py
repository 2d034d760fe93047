"""Tells the process that can heal a subject when to read the record of lost data (lost_data.py).

An idle system must not poll the stores. So the writer of the record sends an empty datagram to an abstract Unix socket,
which needs no writable folder. It carries no data, and causes one read. A process on another host gets none. It reads
the record at most every `POLL_S`, and only if WAL has arrived, as it does with each snapshot.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring

POLL_S: Final = 900.0
_MAX_LISTENERS: Final = 256
_TICK_S: Final = 1.0
_FIRST_RETRY_S: Final = 2.0
_MAX_RETRY_S: Final = 3600.0


def announce(keyring: Keyring, subjects: Iterable[str]) -> None:
    """Tell the processes on this host that the record has changed for these subjects."""
    for subject in subjects:
        for address in _addresses(keyring, subject):
            with suppress(OSError), _new_socket() as sender:  # usually because no process listens
                sender.sendto(b"", address)


async def keep_healed(
    subject: str, heal: Callable[[], Awaitable[bool]], wal_position: Callable[[], int], keyring: Keyring, clock: Clock
) -> None:
    """Call ``heal`` now, and whenever the record may have changed, until the task is cancelled.

    ``heal`` returns whether nothing is left to do. Otherwise it is called again, after pauses that double.
    """
    pause_s = _FIRST_RETRY_S
    with _new_socket() as receiver:
        for address in _addresses(keyring, subject):
            with suppress(OSError):  # another process has this one
                receiver.bind(address)
                break
        while True:
            position = wal_position()
            is_done = await heal()
            retry_at = inf if is_done else clock.monotonic() + pause_s
            poll_at = clock.monotonic() + POLL_S if is_done else inf
            pause_s = _FIRST_RETRY_S if is_done else min(2 * pause_s, _MAX_RETRY_S)
            while clock.monotonic() < retry_at:
                await clock.sleep(_TICK_S)
                is_poll_due = clock.monotonic() >= poll_at and wal_position() != position
                if _is_announced(receiver) or is_poll_due:
                    break


def _is_announced(receiver: socket.socket) -> bool:
    """Take one datagram, if one has arrived."""
    try:
        receiver.recv(1)
    except OSError:
        return False
    return True


def _new_socket() -> socket.socket:
    """Create a datagram socket that never blocks."""
    made = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    made.settimeout(0)
    return made


def _addresses(keyring: Keyring, subject: str) -> list[bytes]:
    """List the addresses of a subject's listeners: systems can share a master key, and a system has several servers."""
    digest = sha256(f"{keyring.key_id} {subject}".encode()).hexdigest()
    return [f"\0threefold-{digest}-{number}".encode() for number in range(_MAX_LISTENERS)]
