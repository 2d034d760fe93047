"""Keeps a store that was set back to an older state from ending a recovery early."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from threefold.assembly.bootstrap.components import Components
from threefold.engine.health.rollbacks import find_rollbacks
from threefold.kernel.output.notes import Doubt
from threefold.kernel.output.words import together


@asynccontextmanager
async def without_rolled_back(
    parts: Components, only: str | None, *, is_latest: bool
) -> AsyncIterator[tuple[Components, list[str]]]:
    """Provide the components with the stores that a recovery may trust, and the notes for the user.

    A store that was set back is left out if the other two have kept their data. Otherwise it is read, and a recovery of
    the latest state says that commits may be missing. The store ``only``, which the user has chosen, is always read.
    """
    if only is not None:
        yield parts, []
        return
    shown = await find_rollbacks(parts.stores, parts.keyring, parts.clock)
    if not shown.lacking:
        yield parts, []
        return

    names = sorted(shown.lacking)
    fact = f"{together(names)} {'was' if len(names) == 1 else 'were'} set back to an older state"
    if shown.has_quorum:
        intact = {name: store for name, store in parts.stores.items() if name not in shown.lacking}
        yield replace(parts, stores=intact), [f"{fact}; the other stores are used"]
    elif is_latest:
        reason = f"{fact}, and fewer than two stores have shown that they kept their data"
        yield parts, [Doubt(f"the last commits may be missing: {reason}").because(reason)]
    else:
        yield parts, [fact]
