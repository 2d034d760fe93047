"""A timeout for a database query on a connection to a server that may have stopped responding.

The kernel still acknowledges packets and keepalives for a stopped process, so only a missing answer shows the problem.
Cancelling the query takes too long: the database driver would open a new connection, send a cancel request, and wait
for the result. Shutting down the socket ends the query immediately, with the driver's own error.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def deadline(descriptor: int, seconds: float) -> Iterator[None]:
    """Limit the time of the queries in a ``with`` block, by shutting their socket down after ``seconds``.

    Raises TimeoutError at the end of the block if that has happened.
    """
    expired = False

    def expire() -> None:
        """Note that the time is over, and shut the socket down, which ends the waiting query."""
        nonlocal expired
        expired = True
        shut_down(descriptor)

    timer = asyncio.get_running_loop().call_later(seconds, expire)
    try:
        yield
    except Exception:
        if not expired:
            raise
    finally:
        timer.cancel()
    if expired:
        raise TimeoutError(f"no answer within {seconds:g} s")


def shut_down(descriptor: int) -> None:
    """End a socket's connection without waiting for the peer. The descriptor stays open for its owner to close."""
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as line:
        line.shutdown(socket.SHUT_RDWR)
