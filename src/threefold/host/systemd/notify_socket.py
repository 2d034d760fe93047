"""Sends the messages of sd_notify(3) to systemd or to `threefold up`. It needs no event loop."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Final

_VARIABLES: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
_MESSAGES_PER_TIMEOUT: Final = 3


class NotifySocket:
    """The supervisor that the environment names now. ``address`` is empty without one."""

    def __init__(self) -> None:
        self.variables = {name: os.environ.get(name, "") for name in _VARIABLES}
        self.address, timeout_us, pid = self.variables.values()
        has_watchdog = timeout_us.isdecimal() and int(timeout_us) > 0 and pid in {"", str(os.getpid())}
        self.interval_s = int(timeout_us) / 1e6 / _MESSAGES_PER_TIMEOUT if has_watchdog else None

    def reset_watchdog(self) -> None:
        self.send(b"WATCHDOG=1")

    def send(self, message: bytes) -> None:
        address = self.address
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.settimeout(0.2)  # commits may wait for the caller
            sender.sendto(message, f"\0{address[1:]}" if address.startswith("@") else address)
