"""Finds the services that have not read the present key file, so that a change of the master key can wait for them.

A service registers again, with a digest of its keys, after it has stopped using the former ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from threefold.kernel.crypto.keys import Keyring
from threefold.protect.components import Components
from threefold.protect.registry.feature_registry import Registry
from threefold.protect.registry.known_processes import KnownProcess
from threefold.protect.registry.registration import is_service, runs_here
from threefold.settings.in_use import MASTER_KEY, fingerprints

_POLL_S: Final = 1.0


async def wait_for_services(
    parts: Components, keyring: Keyring, timeout_s: float, on_wait: Callable[[list[KnownProcess]], None]
) -> list[KnownProcess]:
    """Wait until each service that visibly runs has ``keyring``, and return all that lack it. Raises Unavailable.

    The result includes the services of other hosts that may have ended.
    """
    registry = Registry(parts.stores, keyring, parts.clock)
    deadline = parts.clock.monotonic() + timeout_s
    present = (MASTER_KEY, fingerprints("keys", parts.settings, keyring)[MASTER_KEY])
    is_said = False
    while True:
        services = [one for one in await registry.processes(watch=True) if is_service(one)]
        behind = [one for one in services if present not in one.uses]
        running = [one for one in behind if one.running]
        if not running or parts.clock.monotonic() > deadline:
            return [one for one in behind if runs_here(one) is not False]
        if not is_said:
            on_wait(running)
        is_said = True
        await parts.clock.sleep(_POLL_S)
