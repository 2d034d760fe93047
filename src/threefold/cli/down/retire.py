"""`threefold down --retire`: retires a replaced machine. Each step can be repeated, and --unretire takes it back.

The database is closed first, because a guard that has not learnt of the successor yet may still confirm commits.
The folder notes the retirement before that, so that --take-over never accepts a closed database.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.markup import escape

from threefold.cli.down.options import DownOptions
from threefold.cli.shared import existing_database as database
from threefold.cli.shared.common import execute
from threefold.cli.shared.protect_again import note_services
from threefold.host.init.known_systems import note_released
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary, configured_primary
from threefold.host.up.leaving import primary_to_retire, remove_services, stores_in_use
from threefold.host.up.restarts import RestartCallbacks
from threefold.kernel.errors import BadInput
from threefold.kernel.output.remedy import Command
from threefold.kernel.output.words import plural, together
from threefold.protect.guard.guard_process import stop_guard
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.leader.production_choice import remember_replacement
from threefold.protect.production.primary_judgement import read_postmaster
from threefold.settings.home import Home, superuser_of


def retire(given: DownOptions, stop_servers: Callable[[], list[str]]) -> None:
    """Keep the applications of a replaced primary from saving, remove the folder's units, and stop its servers.

    ``stop_servers`` stops `threefold up`, and returns the names of its servers.
    """
    home, output = Home.at(given.folder), given.output
    primary, judgement = execute(primary_to_retire(home), output)
    with _writing_folder(home):
        if judgement is not None:
            remember_replacement(judgement, home.settings)

    def note_retirement() -> None:
        with _writing_folder(home):
            guard_files(home.settings).set_retired(is_retired=True)

    rejected: list[str] = []
    if home.owns_primary:  # its database and its CRM run only with `up`
        note_retirement()
        lines = [f"The data stays in {escape(str(home.primary))}."]
    else:
        administrator = _administrator(given, home)
        rejected = execute(_close(primary, administrator, note_retirement), output)
        lines = [f"These roles can no longer log in: {escape(', '.join(rejected))}."] if rejected else []
        lines += [f"The role {escape(administrator.name)} can still read the data, with psql or pg_dump."]

    removed: list[str] = []
    stopped: list[str] = []
    used, doubt = execute(stores_in_use(home), output)
    if doubt:
        lines += [
            f"[yellow]Threefold keeps running here, because production may use {together(used)} on this machine.[/]",
            f"The stores do not tell: {escape(doubt)}. Correct that, then repeat this command.",
        ]
    elif used:
        lines += [
            f"[yellow]Threefold keeps running here, because production uses {together(used)} on this machine.[/]",
            "Replace such a store on production, then repeat this command.",
        ]
    else:
        removed = remove_services(home, RestartCallbacks(output.warn, output.note), "the database is retired")
        stopped = stop_servers() + ["guard"] * stop_guard(home.settings)
        note_released(home.config)  # the package is no longer needed here
    if removed:
        note_services(home.folder, were_removed=True)
        lines += [f"Removed {plural(len(removed), 'unit')} of systemd."]
    lines += [f"Stopped: {', '.join(stopped)}."] if stopped else []

    admin = ["--admin", given.admin] if given.admin else []
    output.report(
        {"folder": home.folder, "retired": True, "rejected_roles": rejected, "stopped": stopped, "removed": removed},
        "[bold]This machine is retired.[/] Its applications cannot save, also after a reboot.",
        *lines,
        f"  what exists only here:  {escape(Command('status', '--config', home.config))}",
        f"  to take this back:      {escape(Command('down', home.folder, '--unretire', *admin))}",
    )


def unretire(given: DownOptions) -> None:
    """Admit the applications again. The primary stays replaced, so their commits wait."""
    home, output = Home.at(given.folder), given.output
    files = guard_files(home.settings)
    was_retired = files.is_retired()
    if not home.owns_primary:
        was_retired |= execute(_administrator(given, home).unretire(configured_primary(home)), output)
    with _writing_folder(home):
        files.set_retired(is_retired=False)
    lines = [
        "The retirement is taken back. This database is still replaced: its saves wait.",
        f"  the next steps:  {escape(Command('status', '--config', home.config))}",
    ]
    unchanged = ["This database is not retired; nothing was changed."]
    output.result({"folder": home.folder, "unretired": was_retired}, *(lines if was_retired else unchanged))


def _administrator(given: DownOptions, home: Home) -> Administrator:
    return database.administrator(given.admin or superuser_of(home.folder), home, given.output)


async def _close(primary: ExistingPrimary, administrator: Administrator, begins: Callable[[], None]) -> list[str]:
    """Close the database to its applications, and return the rejected roles."""
    postmaster = await read_postmaster(primary.dsn)
    return await administrator.retire(primary, postmaster.started if postmaster else "", begins)


@contextmanager
def _writing_folder(home: Home) -> Iterator[None]:
    """Turn a failed write to the guard's folder into BadInput."""
    try:
        yield
    except OSError as error:
        raise BadInput(
            f"cannot write to {guard_files(home.settings).path}: {(error.strerror or 'unknown reason').lower()}",
            hint="run this with sudo, or as the user of Threefold's processes",
        ) from None
