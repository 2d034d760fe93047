"""Finds the primary that a files agent follows."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Final

from threefold.features.failover.switching.files_site_rule import why_idle
from threefold.kernel.report import log_event
from threefold.protect.files.storing.agent import Where
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.settings.components import Components, conninfo_of, journal_of
from threefold.settings.sections.files import FileSet
from threefold.settings.sections.sections import Site

_IDLE_PAUSE_S: Final = 5.0  # each read of the journal costs requests


def primary_finder(parts: Components, sets: Sequence[FileSet], site: Site, *, named: bool) -> Where:
    """Build the function that gives a files agent the active primary's dsn, or None while it has to be idle.

    ``site`` is the site whose files the agent has. ``named`` says that it was given with --site.
    """
    settings, journal, logged = parts.settings, journal_of(parts), ""
    dsns = {each.name: each.dsn for each in settings.sites()}
    names, stays = [each.name for each in sets], any(each.on_failover == "stay" for each in sets)
    host = None if named else socket.gethostname()

    async def where() -> str | None:
        nonlocal logged
        switches = await journal.read()
        active = switches.active(journal.primary_site)
        own_dsn = dsn_outside_switch(settings, active.made_active, active.site)
        why = ""
        if not (stays or own_dsn):  # at its own primary, the agent stores nothing unless that is production
            why = why_idle(switches, first_site=journal.primary_site, site=site.name, sets=names, host=host)
        if why and why != logged:
            log_event(why)
        logged = why
        if why:
            await parts.clock.sleep(0 if active.under_way else _IDLE_PAUSE_S)
            return None
        await parts.registry.require_files()
        # A site knows its own address best; other sites use the one that its switch has recorded.
        dsn = site.dsn if active.site == site.name else active.dsn
        return conninfo_of(settings, own_dsn or dsn or dsns[active.site])

    return where
