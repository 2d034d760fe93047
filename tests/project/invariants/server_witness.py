"""A plugin for pytest that reports whether a test has run a real server: a child process that accepts TCP connections.

A test ends its servers with a signal. Python announces each signal before it is sent, while the server still listens.
"""

from __future__ import annotations

import sys
from contextlib import suppress

import psutil
import pytest

SEEN = "a server process has listened"
_servers: list[int] = []


def _before_signal(event: str, arguments: tuple[object, ...]) -> None:
    if event in {"os.kill", "os.killpg"} and arguments[1] and not _servers:  # signal 0 only tests for a process
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                if any(each.status == psutil.CONN_LISTEN for each in child.net_connections("tcp")):
                    _servers.append(child.pid)


def pytest_configure() -> None:
    sys.addaudithook(_before_signal)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if _servers:
        terminalreporter.write_line(SEEN)
