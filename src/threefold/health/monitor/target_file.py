"""The file that announces a process to Prometheus (file-based service discovery).

The file stays when the process ends, so that Prometheus reports the process as down. Its port stays reserved:
otherwise another process could answer in place of the dead one. A process whose work has ended for good removes it.
"""

from __future__ import annotations

import json
import os
import socket
from itertools import count
from pathlib import Path

from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.disk.file_lock import try_lock


class TargetFile:
    """The file that tells Prometheus where this process serves its metrics.

    It is ``NAME.json`` in ``folder``, or ``NAME.2.json`` if a running process has that name. Raises OSError.
    """

    def __init__(self, folder: Path, name: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for number in count(1):
            self._path = folder / (f"{name}.json" if number == 1 else f"{name}.{number}.json")
            self._lock = os.open(folder / f".{self._path.stem}.lock", os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            if try_lock(self._lock):
                return
            os.close(self._lock)

    def previous_port(self) -> int | None:
        return _port_in(self._path)

    def reserved_ports(self) -> set[int]:
        others = (path for path in self._path.parent.glob("*.json") if path != self._path)
        return {port for path in others if (port := _port_in(path))}

    def write(self, host: str, port: int) -> None:
        """Replace the file atomically. Prometheus runs as another user, so all users may read it."""
        machine = socket.gethostname()
        host = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host)  # noqa: S104 - nothing is bound here
        group = {"targets": [f"{host}:{port}"], "labels": {"instance": f"{machine}/{self._path.stem}"}}
        replace_file(self._path, json.dumps([group]) + "\n", mode=READABLE, durable=False)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        os.close(self._lock)


def _port_in(path: Path) -> int | None:
    try:
        port = int(json.loads(path.read_bytes())[0]["targets"][0].rpartition(":")[2])
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return None
    return port if 0 < port < 2**16 else None
