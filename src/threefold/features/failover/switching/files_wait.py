"""Decides which files agents the commits of a new primary wait for.

With ``strict``, they wait from the first write for the agents that the switch itself starts on complete copies. Any
other agent may have been lost with the old site, so its name is added only after it has confirmed a position.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final

from threefold.features.failover.switching.site_files import SiteFiles
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable

_POLL_S: Final = 0.1
_QUIET_S: Final = 3.0
OTHER_AGENTS_TIMEOUT_S: Final = 30.0


async def confirming_agents(
    files: SiteFiles,
    confirming: Callable[[], Awaitable[Collection[str]]],
    clock: Clock,
    *,
    required: Collection[str],
    hoped: Collection[str],
    held_up: Callable[[str, str], None],
) -> list[str]:
    """Wait for the files agents to confirm a position to the new primary, and return the names of those that do.

    The wait for the ``required`` agents has no limit, and that for the ``hoped`` ones ends after
    `OTHER_AGENTS_TIMEOUT_S`. ``confirming`` returns the standbys that have confirmed so far. During a longer wait,
    ``held_up`` is called with the reason and a hint.
    """
    began = clock.monotonic()
    while True:
        found: Collection[str] = ()
        with suppress(Unavailable):
            found = await confirming()
        waited = clock.monotonic() - began
        awaited = {*required, *(hoped if waited < OTHER_AGENTS_TIMEOUT_S else ())}
        missing = sorted(awaited.difference(found))
        if not missing:
            return sorted({*required, *hoped}.intersection(found))
        if waited > _QUIET_S:
            program = files.agents.programs.get(missing[0])
            hint = f"see its log: {program.log}" if program else "start `threefold files run` on the files' host"
            effect = "commits wait for the files agent" if missing[0] in required else "no answer from the files agent"
            held_up(f"{effect} {missing[0]}", hint)
        await clock.sleep(_POLL_S)
