"""Tests, as the services' user and with their variables, what the hand-over from `threefold up` depends on.

``python -m MODULE FILE`` tests that the keys, two stores and the primary can be used. With the names of standbys after
FILE, it also waits until these confirm commits. A failure is one line on stderr, and the exit code 1.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.systemd.system_settings import load_variables
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.protect.components import Components, active_site_reader, open_parts, primary_of
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.settings.sections.sections import load
from threefold.storage.stores.connecting.caller import connecting_as
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.store import Unknown

_TAKE_OVER_S: Final = 45.0
_FIRST_SCAN_S: Final = 300.0  # a files agent compares its folders with the stores before it confirms


async def try_services(config: Path, standbys: Sequence[str]) -> None:
    """Use the stores and the primary, and wait for each of the standbys. Raises ThreefoldError."""
    async with connecting_as(CallerRole.COMMAND), open_parts(load(config)) as parts:
        await _read_stores(parts)
        active = await active_site_reader(parts)()
    primary = ExistingPrimary((active.primary or primary_of(parts.settings)).dsn)
    await primary.commits()
    for standby in standbys:
        limit_s = _TAKE_OVER_S if standby == APPLICATION_NAME else _FIRST_SCAN_S
        try:
            async with asyncio.timeout(limit_s):
                await primary.until_confirming([standby], parts.clock, lambda _: None)
        except TimeoutError:
            raise Unavailable(f"the standby {standby} has confirmed nothing within {limit_s:g} s") from None


async def _read_stores(parts: Components) -> None:
    """Raise Unavailable, with each store's reason, unless enough stores answer for a commit."""
    answers = await asyncio.gather(*(store.read("format") for store in parts.stores.values()))
    reasons = [each.reason for each in answers if isinstance(each, Unknown)]
    if len(answers) - len(reasons) < QUORUM:
        raise Unavailable("; ".join(reasons))


if __name__ == "__main__":
    load_variables()
    try:
        asyncio.run(try_services(Path(sys.argv[1]), sys.argv[2:]))
    except ThreefoldError as error:
        sys.exit(" ".join(error.message.split()))
