"""Keeps `threefold up` running when its own PostgreSQL ends, and adopts the server that replaces it.

PostgreSQL is not restarted: a fail-over or a recovery may have begun. The DRaaS server decides which server continues
the log, so the primary is the server of this folder from which it streams.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psycopg

from threefold.host.process_table import Role
from threefold.host.up.lost_primary import FolderContents, check_primary_folder
from threefold.host.up.primary import Place, places_of
from threefold.host.up.restarts import RestartCallbacks, report
from threefold.host.up.stack import Stack
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError

_POLL_S: Final = 0.5


async def watch_primary(stack: Stack, clock: Clock, reports: RestartCallbacks, advice: Callable[[], str]) -> None:
    """Runs until cancelled, and sets `Stack.failure`. ``advice``: what the user can do after the end of PostgreSQL."""
    primary = stack.primary
    await stack.keep_role(Role.PROTECT, reports)
    await _keep_crm(stack, reports)
    pid = primary.pid
    while True:
        await clock.sleep(_POLL_S)
        if not stack.failure and (pid is None or primary.pid != pid):
            stack.failure = f"PostgreSQL ended: {primary.server.log_tail()}"
            report(reports.warn, f"{stack.failure}\n{advice()}")
        stack.restore_pid_files()
        if stack.failure and _is_being_recovered(stack) and Role.CRM in stack.children:
            report(reports.note, "a recovery has begun: the CRM is stopped until commits wait for the stores again")
            await stack.stop_process(Role.CRM)
            del stack.children[Role.CRM]
        for place in places_of(stack.home):
            is_new = stack.failure or place != primary.place
            if is_new and await asyncio.to_thread(primary.is_protected_at, place):
                pid = await _adopt(stack, place, reports)


def _is_being_recovered(stack: Stack) -> bool:
    """Commits of a recovered server do not wait for the stores at first. Those of a promoted standby do."""
    with suppress(ThreefoldError):
        return check_primary_folder(stack.primary.place.folder) is FolderContents.UNFINISHED
    return False


async def _adopt(stack: Stack, place: Place, reports: RestartCallbacks) -> int | None:
    """Returns the server's process id; None if it has ended again."""
    is_switch = place != stack.primary.place
    try:
        stack.adopt_primary(place)
        if not is_switch:  # a switch sets this itself
            await stack.primary.make_synchronous()
    except (ThreefoldError, psycopg.OperationalError):
        return None
    stack.failure = ""
    if Role.CRM not in stack.children:
        await _keep_crm(stack, reports)
    report(reports.note, f"PostgreSQL runs again, at site {place.site} on port {place.port}, with the DRaaS server")
    return stack.primary.pid


async def _keep_crm(stack: Stack, reports: RestartCallbacks) -> None:
    if stack.home.settings.runs_crm:
        await stack.keep_role(Role.CRM, reports)
