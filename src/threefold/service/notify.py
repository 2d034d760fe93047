"""Reports readiness to systemd, and resets its watchdog (sd_notify(3)). Does nothing outside a service.

The event loop sends the watchdog's message, so systemd restarts a process whose loop hangs. An unreachable store or
primary does not stop the messages: a restart would not help.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from typing import Final

_MESSAGES_PER_TIMEOUT: Final = 3


def notify_ready() -> None:
    """Send READY, then WATCHDOG for as long as the running event loop works. Only the first call has an effect."""
    # Child processes must not inherit the variables: their messages would count for this service.
    address, timeout_us, pid = (os.environ.pop(name, "") for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"))
    if not address:
        return
    _send(address, b"READY=1")
    if timeout_us.isdecimal() and int(timeout_us) > 0 and pid in {"", str(os.getpid())}:
        _reset_watchdog(address, int(timeout_us) / 1e6 / _MESSAGES_PER_TIMEOUT)


def _reset_watchdog(address: str, interval_s: float) -> None:
    _send(address, b"WATCHDOG=1")
    asyncio.get_running_loop().call_later(interval_s, _reset_watchdog, address, interval_s)


def _send(address: str, message: bytes) -> None:
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.settimeout(0.2)  # commits wait for this event loop
        sender.sendto(message, f"\0{address[1:]}" if address.startswith("@") else address)
