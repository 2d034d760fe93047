"""Stops the servers of a folder when the `threefold up` that runs them is killed. Runs as ``python -m MODULE DIR``.

Its standard input is a pipe from `threefold up`. The system closes the pipe when that process ends. If it ends cleanly,
it writes `STOPPED` to the pipe first.
"""

from __future__ import annotations

import sys
from pathlib import Path


def main() -> None:
    folder = Path(sys.argv[1])
    message = sys.stdin.buffer.read()
    # Imported only when needed: until then this process uses very little memory.
    from threefold.supervisor.shutdown import stop  # noqa: PLC0415
    from threefold.supervisor.up_lock import STOPPED, read_holder  # noqa: PLC0415

    if message != STOPPED:
        stop(folder, read_holder(folder).standby)


if __name__ == "__main__":
    main()
