"""The program that an unused console becomes (run.py). It holds the port and the lock, and imports almost nothing."""

from __future__ import annotations

import select
import sys

from threefold.host.systemd.notify_socket import NotifySocket
from threefold.kernel.process.process_image import become, handle_stop_signals, unblock_stop_signals


def sleep_until_connection(listener: int) -> None:
    """Answer the watchdog until a client connects, and then become the console again, which accepts the connection."""
    handle_stop_signals(lambda *_: sys.exit(0))
    unblock_stop_signals()
    supervisor = NotifySocket()
    timeout_ms = supervisor.interval_s and supervisor.interval_s * 1000
    connections = select.poll()
    connections.register(listener, select.POLLIN)
    while True:
        supervisor.reset_watchdog()
        if connections.poll(timeout_ms):
            supervisor.reset_watchdog()  # the start has the whole timeout
            become(sys.orig_argv, {}, ())
