"""Collects for the status (status.py) which files the settings leave out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from threefold.assembly.bootstrap.components import Components
from threefold.engine.health.applications import Application, may_lack_files
from threefold.engine.health.left_out import Coverage
from threefold.engine.health.recognition import recognise
from threefold.kernel.errors import ThreefoldError
from threefold.operations.status.recent import RecentAnswers
from threefold.storage.files.set_stores import stored_sets

_FILES_TIMEOUT_S: Final = 1.0
_KEYS_TIMEOUT_S: Final = 3.0  # longer, because the state depends on the answer


async def read_stored_sets(parts: Components, recent: RecentAnswers) -> tuple[str, ...] | None:
    """Read the names of the sets in the stores; None if they are unknown. The caller limits the time."""
    try:
        return tuple(await recent.get("sets", partial(stored_sets, parts.stores)))
    except ThreefoldError:
        return None


async def read_applications(
    coverage: Coverage, dsn: Callable[[], str], recent: RecentAnswers, *, for_files: bool
) -> tuple[Application, ...]:
    """Look for known applications if the settings may lack their keys, or with ``for_files`` their other files.

    `threefold check` has more time for many databases.
    """
    if not coverage.may_lack_keys and not (for_files and may_lack_files(coverage.sets)):
        return ()
    timeout_s = _KEYS_TIMEOUT_S if coverage.may_lack_keys else _FILES_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s):
            return (await recent.get("applications", partial(recognise, dsn(), timeout_s=timeout_s))).applications
    except (ThreefoldError, TimeoutError):
        return ()
