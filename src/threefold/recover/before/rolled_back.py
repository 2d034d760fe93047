"""Keeps a store that was set back to an older state from ending a recovery early."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.notes import Doubt
from threefold.kernel.output.words import together
from threefold.protect.components import Components
from threefold.protect.reports.rollbacks import read_voters


@asynccontextmanager
async def without_rolled_back(
    parts: Components, only: str | None, *, is_latest: bool
) -> AsyncIterator[tuple[Components, list[str]]]:
    """Provide the components with the stores that a recovery may trust, and the notes for the user.

    A store that was set back is left out if the other two have kept their data. Otherwise it is read, and a recovery of
    the latest state says that commits may be missing. The store ``only``, which the user has chosen, is always read.
    """
    if only is None and len(parts.stores) >= QUORUM:
        yield await _trusted(parts, is_latest=is_latest)
    else:
        yield parts, []


async def _trusted(parts: Components, *, is_latest: bool) -> tuple[Components, list[str]]:
    """Compare the stores with their receipts, and return what `without_rolled_back` provides."""
    try:
        statuses = await read_voters(parts.stores, parts.keyring, parts.clock)
    except Unavailable:
        reason = "the stores were too slow to show whether one was set back to an older state"
        return parts, [_doubt(reason) if is_latest else reason]
    if not statuses.rolled_back:
        return parts, []

    names = sorted(statuses.rolled_back)
    fact = f"{together(names)} {'was' if len(names) == 1 else 'were'} set back to an older state"
    if statuses.members.keys().isdisjoint(names):
        intact = {name: parts.stores[name] for name in statuses.members}
        return replace(parts, stores=intact), [f"{fact}; the other stores are used"]
    if is_latest:
        return parts, [_doubt(f"{fact}, and fewer than two stores answer that have kept their data")]
    return parts, [fact]


def _doubt(reason: str) -> Doubt:
    """Return the note that the last commits may be missing."""
    return Doubt(f"the last saves may be missing: {reason}").because(reason)
