"""`python -m bench.restart`: how long the services' installation and restarts hold commits, with 10,000 files.

It needs root and Podman. A container with systemd has PostgreSQL, the services and three local stores. One client
uploads a file and commits twenty times a second; each figure is its slowest commit. The limit is 2 s.
"""

from __future__ import annotations

import argparse
import os
import sys

from tests.support.containers.machine import INSTALL, UID, USER, Machine, machine
from tests.support.containers.network import PASSWORD

_LIMIT_S = 2.0
_PAUSE_S = 0.05
_RESTARTS = (
    "threefold service restart dr",
    "sudo systemctl restart threefold-protect@crm",
    "sudo systemctl restart threefold-files@crm",
    "sudo systemctl try-restart 'threefold-*@crm.service'",
)


def _start_up(here: Machine, files: int) -> None:
    for number in range(files):
        folder = here.files / f"{number % 100:02}"
        folder.mkdir(exist_ok=True)
        (folder / str(number)).write_bytes(os.urandom(2000))
        os.chown(folder / str(number), UID, UID)
    here.user(f"{INSTALL}threefold init dr --database postgresql://crm@localhost/crm --files /srv/uploads")
    up = f"/home/{USER}/.venv/bin/threefold up /home/{USER}/dr --admin postgres"
    here.root(f"systemd-run --unit=terminal --uid={USER} --setenv=PGPASSWORD={PASSWORD} {up}")
    here.wait_for("journalctl -u terminal | grep 'Threefold is running'")


def _slowest_commit_s(here: Machine, command: str) -> float:
    here.wait_until_protected()
    here.commit_s.clear()
    with here.uploading(_PAUSE_S):
        here.user(command)
    print(f"{max(here.commit_s):5.2f} s  load {os.getloadavg()[0]:4.1f}  {command}", flush=True)
    return max(here.commit_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    with machine() as here:
        _start_up(here, given.files)
        commands = ("threefold service install dr", *_RESTARTS * given.rounds)
        slowest = max([_slowest_commit_s(here, command) for command in commands])
    sys.exit(slowest > _LIMIT_S)


if __name__ == "__main__":
    main()
