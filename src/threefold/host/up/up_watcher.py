"""Stops the servers of a folder when the `threefold up` that runs them is killed. Runs as ``python -m MODULE DIR``.

Until then, the watcher is a shell that reads a pipe from `threefold up` (up_lock.py). The system closes the pipe when
that process ends. If it ends cleanly, it kills the shell first.
"""

from __future__ import annotations

import sys
from pathlib import Path

from threefold.host.up.shutdown import stop
from threefold.host.up.up_lock import read_holder

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    stop(folder, read_holder(folder).standby)
