"""`threefold down --release`: leaves Threefold. Each step can be repeated.

The wait is taken back first, so that no commit waits for a process that a later step stops. The slot and the role come
last, because running processes use them.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from rich.markup import escape

from threefold.cli.down.options import DownOptions
from threefold.cli.shared import existing_database as database
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.cli.shared.protect_again import note_services
from threefold.host.init.administrator import Administrator
from threefold.host.init.existing_primary import ExistingPrimary
from threefold.host.init.known_systems import note_released
from threefold.host.init.primary_steps import released_names
from threefold.host.systemd.sudo import as_root
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units, units_of
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.installation import systems_folder
from threefold.kernel.output.words import plural
from threefold.protect.guard.guard_process import stop_guard
from threefold.protect.guard.guard_wiring import is_known_not_production
from threefold.protect.leader.production_choice import withdraw_open_fork
from threefold.protect.production.judgement import read_postmaster
from threefold.settings.components import primary_of
from threefold.settings.home import Home, superuser_of

_ACTIVE_SITE_TIMEOUT_S: Final = 5.0  # commits may be waiting, because the stores are away


def leave(given: DownOptions, stop_servers: Callable[[], list[str]]) -> None:
    """Stop using Threefold for a folder: end the wait of commits, remove its units, and stop its servers.

    ``stop_servers`` stops `threefold up`, and returns the names of its servers.
    """
    home, output = Home.at(given.folder), given.output
    if home.owns_primary and (given.drop_slot or given.drop_role or not units_of(home.folder)):
        hint = "omit --drop-slot and --drop-role" if units_of(home.folder) else "omit --release"
        raise BadInput(f"the database of {given.folder} runs only with `threefold up`", hint=hint)
    primary = None if home.owns_primary else _primary(home, given)
    facts, administrator = _release(home, primary, given) if primary else ({}, None)
    lines = ["The wait is taken back."] if facts.get("released") else []
    removed = _remove_services(home, output)
    stopped = stop_servers() + ["guard"] * stop_guard(home.settings)
    lines += [f"Removed {plural(len(removed), 'unit')} of systemd."] if removed else []
    assurance = "" if is_known_not_production(home.settings) else " No confirmed change is lost."
    lines += [f"Stopped: {', '.join(stopped)}.{assurance}"] if stopped else []
    lines += [] if stopped or removed else [f"No server of {home.folder} runs."]
    facts |= {"folder": home.folder, "stopped": stopped, "removed": removed}
    if primary:
        note_released(home.config)
        if removed or facts["released"]:  # a repeated release finds no services
            note_services(home.folder, were_removed=bool(removed))
        execute(withdraw_open_fork(home.settings), output)
        more_facts, more_lines = _clean_primary(home, primary, given, administrator)
        facts, lines = facts | more_facts, lines + more_lines
    output.result(facts, *lines)


def _primary(home: Home, given: DownOptions) -> ExistingPrimary:
    """Return the server to release. After a fail-over, that is another one than that of [system] dsn.

    Raises Refused if both take writes: on a clone, the active site's address can lead to the real production.
    """
    _, active = execute(database.active_primary(home, _ACTIVE_SITE_TIMEOUT_S), given.output)
    configured = database.configured_primary(home)
    if active and active.dsn != configured.dsn and execute(_are_two_primaries(configured, active), given.output):
        raise Refused(
            "two servers take writes, that of [system] dsn and that of the active site; nothing was changed",
            hint="to end the protection of the active site, first stop the other PostgreSQL. To detach a clone, stop "
            "Threefold on it, and run there: ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf();",
        )
    return active or configured


async def _are_two_primaries(configured: ExistingPrimary, active: ExistingPrimary) -> bool:
    """Decide whether these addresses are known to lead to different servers, of which the first is no standby."""
    with suppress(ThreefoldError):
        await configured.commits()  # fails for a standby
        one, other = await read_postmaster(configured.dsn), await read_postmaster(active.dsn)
        return one is not None and other is not None and one.started != other.started
    return False


def _release(home: Home, primary: ExistingPrimary, given: DownOptions) -> tuple[dict[str, Any], Administrator | None]:
    """Take the wait back. Returns the JSON fields, and the administrator if one was needed."""
    if (names := execute(database.released_by_manager(primary), given.output)) is not None:
        return {"released": False, "synchronous_standby_names": names}, None
    administrator = database.administrator(given.admin or superuser_of(home.folder), home, given.output)
    before, after = execute(administrator.release(primary), given.output)
    if execute(_still_waits(primary), given.output):
        raise Refused(
            "commits still wait for Threefold, so nothing was stopped",
            hint="--admin must name a superuser of the server that Threefold protects",
        )
    return {"released": before != after, "synchronous_standby_names": after}, administrator


async def _still_waits(primary: ExistingPrimary) -> bool:
    """Ask with Threefold's own role. False if it cannot log in: the administrator's session then decides."""
    with suppress(ThreefoldError):
        return released_names((await primary.commits()).names) is not None
    return False


def _remove_services(home: Home, output: Output) -> list[str]:
    """Remove the system's units, and return their names. Raises ThreefoldError."""
    name, installed = home.settings.system.name, installed_units(SYSTEM_UNITS)
    if installed and (file := systems_folder() / f"{name}.toml").resolve() == home.config:
        for shared in (unit for unit in installed if unit.system is None):
            output.warn(f"{shared.name} serves {name} until you remove {file} and reload that unit")
    if not units_of(home.folder):
        return []
    output.note("removing the services")
    try:
        command = as_root(["service", "uninstall", name])
    except BadInput as error:
        raise BadInput(f"commits no longer wait, but {error.message}", hint=error.hint) from None
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # its warnings are about the wait
    if done.returncode:
        problem = " ".join(done.stderr.split()).removeprefix("error: ")
        raise ThreefoldError(f"cannot remove the services: {problem}", hint="correct that, and run this command again")
    return [unit.name for unit in installed if unit.system == name]


def _clean_primary(
    home: Home, primary: ExistingPrimary, given: DownOptions, administrator: Administrator | None
) -> tuple[dict[str, Any], list[str]]:
    """Drop what was requested, and say what the primary is left with."""
    output, slot = given.output, primary_of(home.settings).slot
    dropped = {}
    if given.drop_slot or given.drop_role:
        administrator = administrator or database.administrator(given.admin or superuser_of(home.folder), home, output)
        dropped["slot"] = given.drop_slot and execute(administrator.drop_slot(primary, slot), output)
    facts, lines = execute(database.after_stop(home, primary), output)  # it logs in with the role
    if administrator is not None and given.drop_role:
        dropped["role"] = execute(administrator.drop_role(primary), output)
        if facts["commits_wait"] is None:  # the role was gone before; the administrator has seen that nothing waits
            facts, lines = {"commits_wait": False}, ["Commits do not wait for Threefold."]
    elif not facts["commits_wait"]:
        lines += ["To remove its role and that role's lines in pg_hba.conf, add --drop-role."]
    names = {"slot": slot, "role": primary.parameters.get("user", "")}
    done = [f"Dropped the {kind} {escape(names[kind])}." for kind in names if dropped.get(kind)]
    return facts | {f"dropped_{kind}": bool(dropped.get(kind)) for kind in names}, [*done, *lines]
