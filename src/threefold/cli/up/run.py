"""`threefold up`: runs all servers of a folder in the foreground. First checks whether they can start."""

from __future__ import annotations

from threefold.assembly.local.home import Home
from threefold.assembly.local.preflight import refusal
from threefold.assembly.local.survey import obstacles, standby_folder
from threefold.assembly.local.up_lock import hold_up_lock
from threefold.cli.shared.common import execute
from threefold.cli.up.options import UpOptions


def up(given: UpOptions) -> None:
    output = given.output
    home = Home.at(given.folder, new_store=given.new_store)
    with hold_up_lock(home.folder, standby_folder(home)):
        error = refusal(obstacles(home, new_store=given.new_store))
        if error is not None:
            raise error
        from threefold.cli.up.foreground import run  # noqa: PLC0415 - takes a second, which a refusal does not need

        execute(run(home, output, recover=given.recover, new_store=given.new_store), output)
