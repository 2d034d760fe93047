"""`threefold down --release`: leaves Threefold. Each step can be repeated.

The wait is taken back first, so that no commit waits for a process that a later step stops. The slot and the role come
last, because running processes use them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rich.markup import escape

from threefold.cli.down.options import DownOptions
from threefold.cli.shared import existing_database as database
from threefold.cli.shared.common import execute
from threefold.cli.shared.protect_again import note_services
from threefold.host.init.known_systems import note_released
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.postgres_setup.former_levels import READ_RECORD
from threefold.host.systemd.unit_folder import units_of
from threefold.host.up.leaving import primary_to_release, release_wait, released_by_manager, remove_services
from threefold.host.up.restarts import RestartCallbacks
from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import plural
from threefold.protect.components import primary_of
from threefold.protect.guard.guard_process import stop_guard
from threefold.protect.guard.guard_wiring import stores_may_lack_commits
from threefold.protect.leader.production_choice import withdraw_open_fork
from threefold.settings.home import Home, superuser_of


def leave(given: DownOptions, stop_servers: Callable[[], list[str]]) -> None:
    """Stop using Threefold for a folder: end the wait of commits, remove its units, and stop its servers.

    ``stop_servers`` stops `threefold up`, and returns the names of its servers.
    """
    home, output = Home.at(given.folder), given.output
    if home.owns_primary and (given.drop_slot or given.drop_role or not units_of(home.folder)):
        hint = "omit --drop-slot and --drop-role" if units_of(home.folder) else "omit --release"
        raise BadInput(f"the database of {given.folder} runs only with `threefold up`", hint=hint)
    primary = None if home.owns_primary else execute(primary_to_release(home), output)
    facts, administrator = _release(home, primary, given) if primary else ({}, None)
    lines = ["The wait is taken back."] if facts.get("released") else []
    removed = remove_services(home, RestartCallbacks(output.warn, output.note))
    stopped = stop_servers() + ["guard"] * stop_guard(home.settings)
    lines += [f"Removed {plural(len(removed), 'unit')} of systemd."] if removed else []
    assurance = "" if stores_may_lack_commits(home.settings) else " No confirmed save is lost."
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


def _release(home: Home, primary: ExistingPrimary, given: DownOptions) -> tuple[dict[str, Any], Administrator | None]:
    """Take the wait back. Returns the JSON fields, and the administrator if one was needed."""
    names = execute(released_by_manager(primary), given.output)
    if names is not None and not execute(primary.rows(READ_RECORD, primary.role), given.output):
        return {"released": False, "synchronous_standby_names": names}, None
    administrator = database.administrator(given.admin or superuser_of(home.folder), home, given.output)
    before, after = execute(release_wait(primary, administrator), given.output)
    execute(administrator.restore_levels(primary), given.output)
    return {"released": before != after, "synchronous_standby_names": after}, administrator


def _clean_primary(
    home: Home, primary: ExistingPrimary, given: DownOptions, administrator: Administrator | None
) -> tuple[dict[str, Any], list[str]]:
    """Drop the slot, and on request the role. Say what the primary is left with."""
    output, slot = given.output, primary_of(home.settings).slot
    dropped = {}
    if given.drop_slot or given.drop_role:
        administrator = administrator or database.administrator(given.admin or superuser_of(home.folder), home, output)
    if administrator is not None:
        dropped["slot"] = execute(administrator.drop_slot(primary, slot), output)
    facts, lines = execute(database.after_stop(home, primary), output)  # it logs in with the role
    if administrator is not None and given.drop_role:
        dropped["role"] = execute(administrator.drop_role(primary), output)
        if facts["commits_wait"] is None:  # the role was gone before; the administrator has seen that nothing waits
            facts, lines = {"commits_wait": False}, ["Saves do not wait for Threefold."]
    elif not facts["commits_wait"]:
        lines += ["To remove its role and that role's lines in pg_hba.conf, add --drop-role."]
    names = {"slot": slot, "role": primary.parameters.get("user", "")}
    done = [f"Dropped the {kind} {escape(names[kind])}." for kind in names if dropped.get(kind)]
    return facts | {f"dropped_{kind}": bool(dropped.get(kind)) for kind in names}, [*done, *lines]
