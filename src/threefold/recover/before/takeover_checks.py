"""Refuses a recovery that would create a second primary, in addition to the original or that of a switch."""

from __future__ import annotations

from pathlib import Path

from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.errors import Refused
from threefold.protect.components import Components, agent_lock, journal_of
from threefold.recover.before.first_questions import protected_server
from threefold.recover.server_settings.original_server import sign_of_life


async def refuse_during_switch(parts: Components, into: Path) -> None:
    """Check that no switch is under way, and that no site's agent uses the folder ``into``.

    Raises Refused or Unavailable.
    """
    newest = (await journal_of(parts).read()).newest
    if newest is not None and newest.under_way:
        raise Refused(f"a switch to {newest.target} is under way", hint="wait for it, or abandon it first")
    if is_locked(agent_lock(into)):
        raise Refused(f"a site's agent uses {into}", hint="fail over instead, or stop `threefold standby` first")


async def refuse_unless_lost(parts: Components, into: Path) -> None:
    """Takes seconds if the leader's last report says that it streams. Raises Refused, Unavailable."""
    if reason := await sign_of_life(protected_server(parts), parts.clock):
        raise Refused(
            f"the old primary may still work: {reason}", hint="use it, or stop it permanently and repeat the recovery"
        )
    await refuse_during_switch(parts, into)
