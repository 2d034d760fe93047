"""Reports readiness to systemd, and resets its watchdog (sd_notify(3)). Does nothing outside a service.

The event loop sends the watchdog's message, so systemd restarts a process whose loop hangs. An unreachable store or
primary does not stop the messages: a restart would not help.
"""

from __future__ import annotations

import asyncio
import os

from threefold.host.systemd.notify_socket import NotifySocket


def notify_ready() -> None:
    """Send READY, then WATCHDOG for as long as the running event loop works. Only the first call has an effect."""
    supervisor = NotifySocket()
    # Child processes must not inherit the variables: their messages would count for this service.
    for name in supervisor.variables:
        os.environ.pop(name, None)
    if supervisor.address:
        supervisor.send(b"READY=1")
        _reset_watchdog(supervisor)


def _reset_watchdog(supervisor: NotifySocket) -> None:
    if supervisor.interval_s:
        supervisor.reset_watchdog()
        asyncio.get_running_loop().call_later(supervisor.interval_s, _reset_watchdog, supervisor)
