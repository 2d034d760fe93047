"""`threefold down`: stops `threefold up` from another terminal, and servers that it left running."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from threefold.assembly.local.shutdown import servers, stop, stop_copies
from threefold.assembly.local.up_lock import is_free, read_holder
from threefold.cli.down.options import DownOptions
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable

_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.1


def down(given: DownOptions) -> None:
    output = given.output
    home = given.folder.resolve()
    if not (home / "threefold.toml").exists() and not (home / "run").is_dir():
        raise BadInput(f"there is no threefold.toml in {given.folder}", hint="name the folder: threefold down DIR")
    if given.admin and not given.release:
        raise BadInput("--admin requires --release", hint="add --release")
    released = _release(given) if given.release else {}
    holder = read_holder(home)
    stopped = [each.name for each in servers(home, holder.standby)]
    if not is_free(home):
        execute(_stop_up(home, holder.pid, output), output)
        stopped = stopped or ["up"]  # it had not started a server yet
    stop(home, holder.standby, output.note)
    stopped += [name for folder in _copy_folders(home) for name in stop_copies(folder, output.note)]
    facts, lines = _commits(home, output)
    output.result(
        {"folder": home, "stopped": stopped, **released, **facts},
        f"Stopped: {', '.join(stopped)}. No confirmed change is lost." if stopped else f"No server of {home} runs.",
        *(["The wait is taken back."] if released.get("released") else []),
        *lines,
    )


def _release(given: DownOptions) -> dict[str, Any]:
    from threefold.assembly.local.home import Home  # noqa: PLC0415 - stopping needs no valid settings
    from threefold.cli.shared import existing_database as database  # noqa: PLC0415

    home = Home.at(given.folder)
    if home.owns_primary:
        raise BadInput(f"the database of {given.folder} runs only with `threefold up`", hint="omit --release")
    primary = database.configured_primary(home)
    if (names := execute(database.released_by_manager(primary), given.output)) is not None:
        return {"released": False, "synchronous_standby_names": names}
    administrator = database.administrator(given.admin or "postgres", home, given.output)
    before, after = execute(administrator.release(primary), given.output)
    return {"released": before != after, "synchronous_standby_names": after}


def _copy_folders(home: Path) -> list[Path]:
    """The folders with the console's copies. If the settings are invalid, those in the console's default folder."""
    from threefold.assembly.bootstrap.web import console_folder_of, copies_folder  # noqa: PLC0415 - slow imports
    from threefold.assembly.settings.sections import load  # noqa: PLC0415

    try:
        settings = load(config := home / "threefold.toml")
    except ThreefoldError:
        return sorted(home.glob("console/copies/*"))
    return [copies_folder(console_folder_of(settings.console, settings.folder, config), settings.system.name)]


def _commits(folder: Path, output: Output) -> tuple[dict[str, Any], list[str]]:
    """For an existing database: whether its commits wait now."""
    from threefold.assembly.local.home import Home  # noqa: PLC0415 - after the servers have stopped

    try:
        home = Home.at(folder)
    except ThreefoldError:
        return {}, []
    if home.owns_primary:
        return {}, []
    from threefold.cli.shared import existing_database as database  # noqa: PLC0415

    return execute(database.after_stop(home, database.configured_primary(home)), output)


async def _stop_up(folder: Path, pid: int | None, output: Output) -> None:
    """Signal `threefold up` to stop, and wait until it or its watcher has stopped everything. Raises Unavailable."""
    if pid is not None:
        output.note(f"stopping `threefold up`, process {pid}")
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
            os.kill(pid, signal.SIGTERM)
    clock = SystemClock()
    deadline = clock.monotonic() + _TIMEOUT_S
    while not is_free(folder):
        if clock.monotonic() > deadline:
            raise Unavailable(
                f"`threefold up` of {folder} has not ended within {_TIMEOUT_S:g} s",
                hint=f"kill it, and then run `threefold down` again: kill -9 {pid}",
            )
        await clock.sleep(_POLL_S)
