"""Chooses the address at which a process serves its metrics."""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import BadInput

DEFAULT_PORTS: Final = {
    "protect": 9780,
    "sentinel": 9781,
    "standby": 9782,
    "storage": 9783,
    "crm": 9784,
    "records-serve": 9785,
    "records-watch": 9786,
    "source": 9787,
    "plan-serve": 9788,
}
SPARE_PORTS: Final = range(11500, 12000)
_ADDRESS: Final = re.compile(r"(\[[0-9a-fA-F:.]+\]|(?:[\w-]{1,63}\.)*[\w-]{1,63})(?::(\d{1,5}))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class MetricsAddress:
    """The address at which a process serves its metrics.

    An IPv6 address in ``host`` is in brackets. A ``port`` of None selects a free one.
    """

    host: str
    port: int | None

    def ports(self, process: str, previous: int | None, reserved: Collection[int]) -> list[int]:
        """The ports to try, in order. ``previous``: of this process before its restart. ``reserved``: of others."""
        if self.port is not None:
            return [self.port]
        return [port for port in (previous, DEFAULT_PORTS[process], *SPARE_PORTS) if port and port not in reserved]


def parse_address(text: str | None) -> MetricsAddress | None:
    """Parse the value of --metrics-listen. Returns None for "off". Raises BadInput."""
    if text == "off":
        return None
    match = _ADDRESS.fullmatch(text or "127.0.0.1")
    if match is None or match[1].isdecimal() or not 0 < int(match[2] or 1) < 2**16:
        raise BadInput(
            f"invalid --metrics-listen {text!r}: it must be HOST:PORT, HOST or off", hint="for example 127.0.0.1:9780"
        )
    return MetricsAddress(match[1], int(match[2]) if match[2] else None)


def listen_on_first(host: str, ports: Iterable[int]) -> socket.socket:
    """Listen on the first free port. Raises OSError."""
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    for port in ports:
        try:
            return socket.create_server((host.strip("[]"), port), family=family)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
