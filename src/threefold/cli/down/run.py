"""`threefold down`: stops `threefold up` from another terminal, and servers that it left running."""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

from rich.markup import escape

from threefold.cli.down.options import DownOptions
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.host.systemd.unit_folder import units_of
from threefold.host.up.shutdown import servers, stop, stop_copies, stop_up
from threefold.host.up.up_lock import is_free, read_holder
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, NoSettings, ThreefoldError
from threefold.settings.sections import IF_LOST


def down(given: DownOptions) -> None:
    output = given.output
    home = given.folder.resolve()
    if not (home / local_files.SETTINGS).exists() and not (home / local_files.RUN).is_dir():
        raise NoSettings(
            f"there is no threefold.toml in {given.folder}", hint=f"name the folder: threefold down DIR; {IF_LOST}"
        )
    _check_options(given)
    if given.retire or given.unretire:
        from threefold.cli.down import retire  # noqa: PLC0415 - stopping needs no valid settings

        if given.retire:
            retire.retire(given, lambda: _stop_servers(home, output))
        else:
            retire.unretire(given)
    elif given.release:
        from threefold.cli.down.leave import leave  # noqa: PLC0415 - stopping needs no valid settings

        leave(given, lambda: _stop_servers(home, output))
    elif services := _services_without_up(home):
        folder = escape(shlex.quote(str(home)))
        ways_on = [
            f"  to leave Threefold:  threefold down {folder} --release",
            f"  to restart it:       threefold service restart {folder}",
            f"  to stop it for now:  systemctl stop {' '.join(each for each in services if '-guard@' not in each)}",
        ]
        output.result(
            {"folder": home, "stopped": [], "services": services},
            f"systemd runs {folder}, so nothing was stopped.",
            *(_advice_if_replaced(home, output) or ways_on),
        )
    else:
        stopped = _stop_servers(home, output)
        facts, lines = _commits(home, output)
        output.result(
            {"folder": home, "stopped": stopped, **facts},
            f"Stopped: {', '.join(stopped)}.{_assurance(home)}" if stopped else f"No server of {home} runs.",
            *lines,
        )


def _check_options(given: DownOptions) -> None:
    """Raise BadInput for options that exclude each other, or lack another."""
    modes = {"--release": given.release, "--retire": given.retire, "--unretire": given.unretire}
    chosen = [option for option, is_given in modes.items() if is_given]
    if len(chosen) > 1:
        raise BadInput(f"{' and '.join(chosen)} exclude each other", hint="give only one of them")
    for option, is_given in {"--drop-slot": given.drop_slot, "--drop-role": given.drop_role}.items():
        if is_given and not given.release:
            raise BadInput(f"{option} requires --release", hint=f"omit {option}" if chosen else "add --release")
    if given.admin and not chosen:
        raise BadInput("--admin requires --release or --retire", hint="add one of them, or omit --admin")


def _advice_if_replaced(home: Path, output: Output) -> list[str]:
    """Return the lines for a replaced machine, and none for any other."""
    from threefold.cli.shared.existing_database import advice_if_replaced  # noqa: PLC0415 - slow imports
    from threefold.settings.sections.sections import load  # noqa: PLC0415

    with suppress(ThreefoldError):
        return execute(advice_if_replaced(load(home / local_files.SETTINGS)), output)
    return []


def _assurance(home: Path) -> str:
    """Return the message that no change is lost, or "" if the stores may lack one."""
    from threefold.protect.guard.guard_wiring import stores_may_lack_commits  # noqa: PLC0415 - slow imports
    from threefold.settings.sections.sections import load  # noqa: PLC0415

    with suppress(ThreefoldError):
        if stores_may_lack_commits(load(home / local_files.SETTINGS)):
            return ""
    return " No confirmed save is lost."


def _services_without_up(home: Path) -> list[str]:
    """List the folder's running services. The list is empty if a `threefold up` runs too."""
    if not units_of(home):
        return []
    from threefold.host.systemd.folder_services import running_services  # noqa: PLC0415 - slow imports
    from threefold.host.systemd.take_over import up_runs  # noqa: PLC0415

    return [] if up_runs(home) else running_services(home)


def _stop_servers(home: Path, output: Output) -> list[str]:
    """Stop `up`, what it has left, and the console's copies. Returns their names."""
    holder = read_holder(home)
    stopped = [each.name for each in servers(home, holder.standby)]
    if not is_free(home):
        execute(stop_up(home, SystemClock(), output.note), output)
        stopped = stopped or ["up"]  # it had not started a server yet
    stop(home, holder.standby, output.note)
    _forget_failures(home)
    return stopped + [name for folder in _copy_folders(home) for name in stop_copies(folder, output.note)]


def _forget_failures(home: Path) -> None:
    """Remove the errors of servers that had failed: they are stopped on purpose now."""
    from threefold.protect.guard.guard_wiring import start_marks  # noqa: PLC0415 - slow imports
    from threefold.settings.sections.sections import load  # noqa: PLC0415

    with suppress(ThreefoldError):
        start_marks(load(home / local_files.SETTINGS)).forget_failure()


def _copy_folders(home: Path) -> list[Path]:
    """The folders with the console's copies. If the settings are invalid, those in the console's default folder."""
    from threefold.settings.console_folder import console_folder_of, copies_folder  # noqa: PLC0415 - slow
    from threefold.settings.sections.sections import load  # noqa: PLC0415

    try:
        settings = load(config := home / local_files.SETTINGS)
    except ThreefoldError:
        return sorted((home / local_files.CONSOLE).glob("copies/*"))
    return [copies_folder(console_folder_of(settings.console, settings.folder, config), settings.system.name)]


def _commits(folder: Path, output: Output) -> tuple[dict[str, Any], list[str]]:
    """Report after the stop whether the commits of an existing database wait now, as facts and lines.

    For a folder with its own database there is nothing to report; a guard that is left over is stopped.
    """
    from threefold.settings.home import Home  # noqa: PLC0415 - after the servers have stopped

    try:
        home = Home.at(folder)
    except ThreefoldError:
        return {}, []
    if home.owns_primary:
        from threefold.protect.guard.guard_process import stop_guard  # noqa: PLC0415

        if not units_of(folder):
            stop_guard(home.settings)  # that of a killed `up`: its PostgreSQL has stopped
        return {}, []
    from threefold.cli.shared import existing_database as database  # noqa: PLC0415
    from threefold.host.postgres_setup.existing_primary import configured_primary  # noqa: PLC0415

    return execute(database.after_stop(home, configured_primary(home)), output)
