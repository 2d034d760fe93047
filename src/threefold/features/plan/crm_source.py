"""What `threefold plan` needs from the CRM's database. plan_wiring.py implements it."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Protocol

from threefold.features.plan.plan_copies import Json
from threefold.features.plan.stored_plan import ExportReading


class CrmSource(Protocol):
    """The coroutines raise a ThreefoldError if no suitable server answers."""

    @property
    def writer(self) -> Hashable | None:
        """Identifies the server that accepts writes, and its timeline; None if there is none. Sends no query."""
        ...

    async def change_mark(self) -> Hashable:
        """A cheap value that differs after every commit."""
        ...

    async def read(self) -> ExportReading:
        """The export, from the primary or else from a standby."""
        ...

    async def file(self, entries: Sequence[Json]) -> int:
        """File the entries that the CRM lacks, and return their number when the commit is confirmed."""
        ...
