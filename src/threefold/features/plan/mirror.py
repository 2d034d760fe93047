"""Keeps the stores and the CRM in step: saves the CRM's export, and files the stores' entries."""

from __future__ import annotations

from collections.abc import Hashable
from datetime import timedelta
from typing import Final

from threefold.features.plan import incident_timeline, plan_copies
from threefold.features.plan.crm_source import CrmSource
from threefold.features.plan.site import PlanSite
from threefold.features.plan.stored_plan import ExportReading, Saved
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable

_REREAD_S: Final = 60.0  # without a commit: findings depend on the date
_FIGURES_INTERVAL: Final = timedelta(seconds=30)
_IDLE_SHARE: Final = 10  # the pause after an export is this multiple of its duration
_MAX_PAUSE_S: Final = 10.0
_BATCH: Final = 200


def outdated_error() -> Refused:
    return Refused(
        "the database that answers is older than the copy in the stores, which stays in use",
        hint="wait for the primary; to replace the copy anyway: threefold plan save --force",
    )


class Mirror:
    """The caller repeats `save` and `file`. Both send no request to a store unless something has changed."""

    def __init__(self, site: PlanSite, crm: CrmSource) -> None:
        self._site = site
        self._crm = crm
        self._clock = site.deps.clock
        self._saved: tuple[Hashable, str] | None = None  # the database's mark, and the copy that had its export
        self._read_at = self._pause_until = float("-inf")
        self._filed: set[str] = set()
        self._filed_at: Hashable | None = None

    @property
    def waiting(self) -> int:
        """The number of entries that this process has not seen in the CRM yet."""
        return len(self._site.entries.known.keys() - self._filed)

    async def save(self) -> None:
        """Update the stores' copy of the plan from the CRM, and record the success or the problem.

        Raises a ThreefoldError if the stores do not have the database's state.
        """
        site = self._site
        if self._clock.monotonic() < self._pause_until:
            return
        try:
            if await self._save():
                site.confirmed_at = self._clock.now()
        except ThreefoldError as error:
            site.crm_problem = f"cannot update the copy from the CRM: {error.message}"
            raise
        site.crm_problem = ""

    async def _save(self) -> bool:
        """Whether the stores have the database's state now."""
        plan, began = self._site.plan, self._clock.monotonic()
        mark = await self._crm.change_mark()
        if plan.current and self._saved == (mark, plan.current.name) and began - self._read_at < _REREAD_S:
            return True
        reading = await self._crm.read()
        now = self._read_at = self._clock.monotonic()
        self._pause_until = now + min((now - began) * _IDLE_SHARE, _MAX_PAUSE_S)
        if self._is_postponed(reading):
            return False
        if not self._is_saved(reading):
            await self._write(reading)
        self._saved = (mark, plan.current.name if plan.current else "")
        return True

    def _is_saved(self, reading: ExportReading) -> bool:
        plan = self._site.plan
        same = plan.current is not None and plan.current.export == reading.export
        return same and not plan_copies.is_new_approval(reading.export["plan"], plan.approved)

    def _is_postponed(self, reading: ExportReading) -> bool:
        """Counts of messages change every second during an outreach."""
        current = self._site.plan.current
        if current is None or current.export == reading.export:
            return False
        recent = timedelta() <= self._clock.now() - current.saved_at < _FIGURES_INTERVAL
        return recent and plan_copies.differs_only_in_figures(current.export, reading.export)

    async def _write(self, reading: ExportReading) -> None:
        plan = self._site.plan
        if plan.current is not None and plan_copies.is_outdated(reading.before, plan.current.position):
            raise outdated_error()
        if check := self._site.deps.before_saving:
            await check()
        saved = await plan.save(reading)
        if saved is Saved.OUTDATED:
            raise outdated_error()
        if saved is Saved.WRITTEN:
            self._site.deps.report("plan saved", version=reading.export["plan"]["version"])

    async def file(self) -> None:
        """File the entries, if a database accepts writes. The CRM ignores an id that it has, so each arrives once."""
        site, writer = self._site, self._crm.writer
        if writer != self._filed_at and writer is not None:  # a database from an earlier time lacks entries again
            self._filed, self._filed_at = set(), writer
        await site.add(incident_timeline.state_changes(site.incidents(), site.entries.known.values()))
        if writer is None:
            return
        entries = sorted(
            (each for each in site.entries.known.values() if each.id not in self._filed), key=lambda e: e.at
        )
        batches = [entries[start : start + _BATCH] for start in range(0, len(entries), _BATCH)]
        refusals = [refusal for batch in batches if (refusal := await self._file(batch))]
        if refusals:
            raise refusals[0]

    async def _file(self, batch: list[incident_timeline.IncidentEntry]) -> Exception | None:
        """Returns why the CRM has refused an entry. The others are filed nevertheless. Raises Unavailable."""
        try:
            count = await self._crm.file([each.as_record() for each in batch])
        except Unavailable:
            raise
        except Exception as error:  # noqa: BLE001 - the caller raises it
            if len(batch) == 1:
                return error
            return next(filter(None, [await self._file([each]) for each in batch]), None)
        if count:
            self._site.deps.report("entries filed in the CRM", count=count)
        self._filed.update(each.id for each in batch)
        return None

    async def prune(self) -> None:
        """Remove the entries of old incidents, which the CRM has."""
        site = self._site
        if not site.crm_problem and site.confirmed_at is not None:
            known = site.entries.known.values()
            await site.entries.remove(
                incident_timeline.expired(site.plan.incidents, known, self._filed, self._clock.now())
            )
