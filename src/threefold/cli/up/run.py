"""`threefold up`: runs all servers of a folder in the foreground. First checks whether they can start."""

from __future__ import annotations

import sys
from functools import partial

from threefold.assembly.local.home import Home
from threefold.assembly.local.preflight import refusal
from threefold.assembly.local.survey import obstacles, standby_folder
from threefold.assembly.local.up_lock import hold_up_lock
from threefold.cli.shared.common import execute
from threefold.cli.up.options import UpOptions
from threefold.kernel.errors import BadInput


def up(given: UpOptions) -> None:
    output = given.output
    home = Home.at(given.folder, new_store=given.new_store)
    _check_options(given, home)
    with hold_up_lock(home.folder, standby_folder(home)):
        home.link_stores()
        error = refusal(obstacles(home, new_store=given.new_store, stores_only=given.stores_only))
        if error is not None:
            raise error
        from threefold.cli.up import existing, foreground  # noqa: PLC0415 - takes a second, which a refusal does not need

        if not home.owns_primary:
            existing.protect(home, given)
            return
        work = partial(
            foreground.run_with_own_primary,
            output=output,
            recover=given.recover,
            new_store=given.new_store,
            agents=given.agent or (),
            stays=_stays(given, home),
        )
        execute(foreground.run(home, output, work), output)
        output.result({"stopped": True}, "everything is stopped; no confirmed change is lost")


def _stays(given: UpOptions, home: Home) -> bool:
    """Settings without [console] may belong to a script or a unit that relies on the end of `up`."""
    return not given.stop_on_failure and ("console" in home.settings.model_fields_set or sys.stderr.isatty())


def _check_options(given: UpOptions, home: Home) -> None:
    """Raises BadInput."""
    if given.agent:
        from threefold.assembly.local.file_agents import local_agents  # noqa: PLC0415 - a slow import

        local_agents(home.settings, given.agent)
    if given.stores_only and (given.admin or given.new_store or given.agent):
        raise BadInput("--stores-only starts nothing but the stores that have data", hint="omit the other options")
    if home.owns_primary and (given.admin or given.stores_only):
        raise BadInput(
            f"--admin and --stores-only are for an existing database, but {given.folder} has its own",
            hint="omit them: `threefold up` configures this database, and --recover recovers it",
        )
    if given.stop_on_failure and not home.owns_primary:
        raise BadInput(
            "--stop-on-failure is for a database in DIR/primary, but these settings name an existing one",
            hint="omit it: commits wait for these servers, so `threefold up` restarts them",
        )
    if given.recover and not home.owns_primary:
        raise BadInput(
            "--recover is for a database in DIR/primary, but these settings name an existing one",
            hint="add --stores-only instead, which prints the command that recovers it",
        )
