"""The reports in the stores.

documents/drills/reports/{name}      the five files
documents/drills/summaries/{name}    its summary, written second
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from threefold.features.drill.reports.drill_schedule import DrillHistory
from threefold.features.drill.reports.report_summary import ReportSummary, drill_id_of, number_of
from threefold.features.drill.reports.signed_files import Files, pack, unpack
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Unavailable
from threefold.recover.estimate.estimate import DEFAULT_RATES, Rates
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore


@dataclass(frozen=True, slots=True)
class ReportListing:
    """The names of the reports, and those that have a summary."""

    reports: frozenset[str]
    summaries: frozenset[str]

    @property
    def names(self) -> list[str]:
        return sorted(self.reports | self.summaries)


class StoredReports:
    """Each method raises Unavailable if the result is unknown, and Damaged if there are only damaged copies."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._documents = StoredDocuments(stores, keyring, clock, "drills")
        self._clock = clock

    async def listing(self) -> ReportListing:
        parts = [name.partition("/") for name in await self._documents.names()]
        reports, summaries = (
            frozenset(name for folder, _, name in parts if folder == wanted and number_of(name))
            for wanted in ("reports", "summaries")
        )
        return ReportListing(reports, summaries)

    async def put(self, summary: ReportSummary, files: Files) -> None:
        body = pack(files)
        if await self._documents.put(f"reports/{summary.name}", body) != body:
            raise Damaged(f"the stores have another report with the name {summary.name}")
        await self._documents.put(f"summaries/{summary.name}", summary.encode())

    async def files(self, name: str) -> Files | None:
        body = await self._documents.read(f"reports/{name}")
        return None if body is None else unpack(body)

    async def summary(self, name: str) -> ReportSummary | None:
        body = await self._documents.read(f"summaries/{name}")
        return None if body is None else ReportSummary.decode(body)

    async def rates(self) -> Rates:
        """Return the rates of the drills. If they are unknown, return the defaults: nothing fails for an estimate."""
        try:
            return (await self.history()).rates
        except Unavailable:
            return DEFAULT_RATES

    async def history(self) -> DrillHistory:
        """Reads the summaries from the newest back to a passed drill. A damaged one does not count as passed."""
        found = []
        names = sorted((await self.listing()).summaries, key=drill_id_of, reverse=True)
        tomorrow = f"{self._clock.now() + timedelta(days=1):%Y%m%dT%H%M%SZ}"
        plausible = [name for name in names if drill_id_of(name) <= tomorrow]  # a wrong date must not hide later drills
        for name in plausible or names:
            try:
                summary = await self.summary(name)
            except Damaged:
                continue
            if summary is None:
                continue
            found.append(summary)
            if summary.outcome == "passed":
                break
        return DrillHistory.of(found)
