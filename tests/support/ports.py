"""Ports for the servers of tests, without conflicts between workers and test runs.

A port from ``bind(0)`` can be taken by any outgoing connection before its server starts, or while it restarts. These
ports are below that range, and a counter in a locked file hands them out one after the other.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
from itertools import chain
from pathlib import Path

from threefold.host.init.ports import port_problem

_PORTS = range(12000, 22000)  # SeaweedFS also listens 10000 above each of its ports


def free_port(count: int = 1) -> int:
    """Returns the first of ``count`` consecutive free ports on loopback."""
    path = Path(tempfile.gettempdir()) / f"tf-ports-{os.getuid()}"
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+") as counter:
        fcntl.flock(counter, fcntl.LOCK_EX)
        first = _first_free(int(counter.read() or _PORTS.start), count)
        counter.seek(0)
        counter.write(str(first + count))
    return first


def _first_free(start: int, count: int) -> int:
    for first in chain(range(start, _PORTS.stop), range(_PORTS.start, start)):
        if not any(port_problem("127.0.0.1", port) for port in range(first, first + count)):
            return first
    raise OSError(f"no free port in {_PORTS}")
