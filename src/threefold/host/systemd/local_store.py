"""Starts the storage server of one local store, as `threefold up` does.

The unit runs ``python -m MODULE STORE --config FILE``. The store's address and keys are read at each start.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

from threefold.host.systemd.system_settings import load_variables
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.process.child_process import python_command
from threefold.settings.home import Home


def serve(name: str, config: Path) -> None:
    """Become the storage server. Raises BadInput if its data is gone: an empty folder would hide the loss."""
    home = Home.at(config.parent, new_store=name)
    (store,) = (each for each in home.local_stores if each.name == name)
    disk = home.disk(store)
    if not disk.is_dir() or not any(disk.iterdir()):
        raise BadInput(
            f"{disk} is missing or empty",
            hint=f"if the store has lost its disk: threefold up {shlex.quote(str(home.folder))} --new-store {name}",
        )
    options = ("--data", str(disk), "--listen", home.address(store))
    command = python_command("threefold", "storage", "serve", *options, flags=["-P"])
    os.execve(command[0], command, os.environ | home.server_keys(store))  # noqa: S606 - our own command


if __name__ == "__main__":
    load_variables()
    try:
        serve(sys.argv[1], Path(sys.argv[3]))
    except ThreefoldError as error:
        sys.stderr.write(f"error: {error.message}\nhint: {error.hint}\n")
        sys.exit(error.exit_code)
