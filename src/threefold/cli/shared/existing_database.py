"""What `threefold up` and `threefold down` share for an existing database: the superuser, the state after a stop."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import Any

from rich.markup import escape

from threefold.cli.shared.common import ask_passphrase
from threefold.cli.shared.output import Output
from threefold.cli.shared.protect_again import protect_again
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary, configured_primary
from threefold.host.up.supervised_child import accepts_connections
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.majority import QUORUM, STORES
from threefold.kernel.output import words
from threefold.protect.components import primary_of
from threefold.protect.guard import process_lock
from threefold.protect.guard.guard_process import guard_pid
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.leader.production_choice import is_replaced, retire_command
from threefold.protect.primary.cluster_manager import Tool
from threefold.protect.primary.manager_advice import REMOVE_HOOK, drop_slot
from threefold.protect.production.standing import ProductionRole
from threefold.settings.home import Home
from threefold.settings.sections.sections import Settings

_COPY = "This database is a copy. Threefold's folder here still has production's keys."


def administrator(login: str, home: Home, output: Output, show: Callable[[str], None] | None = None) -> Administrator:
    """Asks for the password if the server wants one and the process has a terminal. Raises BadInput.

    ``show`` receives each change before it is made. By default, that is printed.
    """
    found = Administrator(login, SystemClock(), show or (lambda change: output.note(f"  {change}")))
    if home.settings.system.password:
        os.environ.pop("PGPASSWORD", None)  # the child processes must not inherit a superuser's password
    if os.isatty(0) and found.lacks_password(configured_primary(home)):
        typed = ask_passphrase(f"Password of {found.name} (it is not stored): ")
        found.password = typed.text if typed else None
    return found


async def after_stop(home: Home, primary: ExistingPrimary) -> tuple[dict[str, Any], list[str]]:
    """Measure what the stop means for the primary's commits. Returns JSON fields and text."""
    facts, lines = await _commits_after_stop(home, primary)
    for period in guard_files(home.settings).periods()[:1]:
        since = f"{datetime.fromisoformat(period.at):%Y-%m-%d %H:%M:%S} UTC"
        lines.insert(
            0, f"[yellow]What was saved since {since} may be only on the primary:[/] work went on unprotected."
        )
    return facts, lines


async def advice_if_replaced(settings: Settings) -> list[str]:
    """Return the lines that a replaced machine shows in place of the usual commands, and none for any other."""
    if not await is_replaced(settings):
        return []
    if guard_files(settings).is_retired():
        return ["This primary was replaced, and is retired."]
    return [
        "[yellow]This primary was replaced, so production gets nothing that is saved here.[/]",
        f"  to keep its application from saving:  {escape(retire_command(settings))}",
    ]


async def _commits_after_stop(home: Home, primary: ExistingPrimary) -> tuple[dict[str, Any], list[str]]:
    replaced = await advice_if_replaced(home.settings)
    named = escape(shlex.quote(str(home.folder)))
    commands = replaced or [
        f"  to protect again:       threefold up {named}",
        f"  to take the wait back:  threefold down {named} --release",
    ]
    try:
        commits = await primary.commits()
    except ThreefoldError as error:
        return {"commits_wait": None}, [f"Whether saves wait now is unknown: {escape(error.message)}", *commands]
    absent = [name for name in commits.awaited if name not in commits.confirming]
    if commits.awaited and not absent:  # a DRaaS server that runs as a service still needs two stores
        stopped = [store.name for store in home.local_stores if not accepts_connections(home.address(store))()]
        absent = stopped if STORES - len(stopped) < QUORUM else []
    if absent:
        facts, lines = ({"commits_wait": True}, []) if replaced else _waiting(home, absent)
        return facts, [*lines, *commands]
    if commits.awaited:
        return {"commits_wait": False}, ["Another Threefold process confirms the saves."]
    if replaced and primary.dsn == configured_primary(home).dsn:
        return {"commits_wait": False}, ["Saves do not wait for Threefold.", *replaced]
    return {"commits_wait": False}, await _unprotected(home, primary)


def _waiting(home: Home, absent: list[str]) -> tuple[dict[str, Any], list[str]]:
    """Say what commits do without these standbys, which depends on the guard."""
    limit, names = home.settings.system.max_wait, ", ".join(absent)
    guard = guard_pid(home.settings)  # None also for one in another container
    if limit is None or not process_lock.is_running(guard_files(home.settings)):
        reason = [] if limit is None else ["Nothing runs here that would end that wait after max_wait."]
        return {"commits_wait": True}, [f"[bold red]Saves now wait[/] for {names}.", *reason]
    return {"commits_wait": True, "max_wait_s": limit.total_seconds(), "guard": guard}, [
        f"Saves wait for about {words.duration(limit.total_seconds())}, and then [bold red]go on unprotected[/].",
        f"One process{f' ({guard})' if guard else ''} keeps running for that.",
    ]


async def _unprotected(home: Home, primary: ExistingPrimary) -> list[str]:
    """Say what is left on a primary whose commits do not wait for Threefold."""
    folder, manager, has_slot = escape(shlex.quote(str(home.folder))), None, True
    slot = primary_of(home.settings).slot
    with suppress(ThreefoldError):
        manager, has_slot = await primary.manager(), await primary.has_slot(slot)
    drop = escape(drop_slot(manager, slot)) if manager else f"threefold down {folder} --release"
    role = guard_files(home.settings).role() if primary.dsn == configured_primary(home).dsn else None
    again = f"To protect them again:  {escape(protect_again(home.folder, is_managed=manager is not None))}"
    return [
        "Saves do not wait for Threefold, and new changes are [bold]not protected[/].",
        _COPY if role is ProductionRole.COPY else again,
        *([REMOVE_HOOK] if manager and manager.tool is Tool.PATRONI else []),
        *(["The primary keeps its WAL, which can fill its disk. To stop that:"] if has_slot else []),
        *([f"  {drop}"] if has_slot else []),
    ]
