"""The fence of a catch-up: ends the log for the old primary, and names the replica that is about to be promoted.

**Why the promoted replica has every confirmed commit.** The fence claims an epoch F and takes over, which fixes the end
of the log. Its slot 0 names the replica as a ready heir only if the replica has replayed up to that end, and the
replica is promoted only after this slot 0 is on two stores. Let C be an epoch that a DRaaS server claims at any time:

- C < F: the take-over by F has sealed C, or has adopted its entries. C settles nothing beyond the end.
- C > F: its take-over finds the slot 0 of F, or a later one that repeats the heirs. The DRaaS server then gives C up,
  unless its primary is the promoted heir (quorum/heirs.py).

tests/system/simulation/catch_ups.py simulates this argument and shows that it fails when a step is left out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Fenced, NotFound, Refused, TooFewStores, Unavailable
from threefold.kernel.features import Feature, FeatureGate
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, last_whole_record_end, segment_no, segment_start
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.leader.log_comparison import HeldBack
from threefold.protect.leader.replica_rules import Replica, check_history, check_system
from threefold.protect.primary.active_site import ReadActiveSite
from threefold.protect.reports.rollbacks import read_voters
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.claim import CATCH_UP
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.declarations import list_declarations
from threefold.storage.quorum.degraded import epoch_of
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.heirs import Heir, ready_heirs, with_heir
from threefold.storage.quorum.kept_data import checked_fence
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import ConfiguredStores, MembershipChangedError
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.recovery_reader import (
    READ_TIMEOUT_S,
    Extent,
    agreed_format,
    read_histories,
    read_wal,
)
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import log_after_start, opening, start
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ObjectStore

_LIMITED: Final = (
    "the wait has a limit, so the former primary can confirm commits that this replica lacks: "
    'set [system] max_wait = "forever"'
)
_TRY_AGAIN: Final = "try again"


@dataclass(frozen=True, slots=True)
class FenceDeps:
    """The stores, keys and services that the fence of a catch-up needs. ``site`` is the site of the replica."""

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    gate: FeatureGate
    read_active_site: ReadActiveSite
    site: str
    cache: EntryCache = field(default_factory=EntryCache)


@dataclass(frozen=True, slots=True)
class FencedLog:
    """The log after a fence, and whether the replica has caught up with it.

    ``replay_to`` is the end of the log's last whole record. ``ready`` means that the replica has replayed up to there,
    and may be promoted now.
    """

    extent: Extent
    ready: bool
    replay_to: Lsn


async def fence_for(deps: FenceDeps, replica: Replica, *, saw: int | None = None) -> FencedLog:
    """End the log for the old primary, and name ``replica`` in the log as the server to promote.

    If the result is not ready, the caller gives the replica the missing WAL, waits for the replay, and fences again.
    ``saw`` is the line of the log (storage/quorum/log_parts.py) when the request was made; a request that is older than
    a promotion is refused.

    The replica is checked before the primary is stopped. Raises Refused if the replica must not be promoted, NotFound
    without a log, and Unavailable, after which the call can be repeated. It can be cancelled at any point.
    """
    try:
        return await _Fence(deps, replica, saw).run()
    except (Fenced, MembershipChangedError):
        raise Unavailable("another process took over the log at the same time", hint=_TRY_AGAIN) from None


class _Fence:
    """One attempt to fence the log for a replica."""

    def __init__(self, deps: FenceDeps, replica: Replica, saw: int | None) -> None:
        """Prepare the attempt. ``saw`` is the log's line when the fence was requested, or None if unknown."""
        self._deps = deps
        self._replica = replica
        self._saw = saw
        self._driver = Driver(deps.stores, deps.clock)

    async def run(self) -> FencedLog:
        """Check that a fence is possible, fence the log, and return the log with the warnings that apply.

        No fence is attempted while a spool may hold confirmed changes that the log lacks. The first fence of a log also
        requires that every process knows catch-ups.
        """
        (scope, incarnations, before), switch, held, declared = await asyncio.gather(
            self._look(),
            self._switch(),
            self._deps.gate(Feature.CATCH_UP),
            list_declarations(self._deps.stores, self._deps.keyring),
        )
        if not declared.complete:
            raise TooFewStores("too few stores answer to know whether a spool holds changes")
        if held and not before.found.heirs:
            raise HeldBack(f"the log cannot be fenced for a catch-up: {held}", hint="threefold upgrade check")
        declarations = await declared.sentences(before.system_identifier, before.timeline)
        for key, sentence in declarations.items():
            if epoch_of(key) >= _last_appending_epoch(before.found):
                raise Unavailable(
                    sentence, hint="the protection service writes them to the stores as soon as two answer"
                )
        fenced = await self._fence(scope, incarnations, before, switch)
        notes = list(declarations.values())
        if declared.limited:
            notes.append(_LIMITED)
        return replace(fenced, extent=replace(fenced.extent, notes=tuple(notes)))

    async def _switch(self) -> int:
        """Return the number of the switch that made the replica's site active.

        Raises Refused if another site is active, or a switch is under way.
        """
        active = await self._deps.read_active_site()
        if active.under_way or active.site != self._deps.site:
            why = "a switch to another site is under way" if active.under_way else f"the active site is {active.site}"
            raise Refused(f"{self._replica.name} must not be promoted: {why}", hint="threefold status")
        return active.switch

    async def _look(self) -> tuple[Scope, dict[str, str], Extent]:
        """Read the log and check the replica against it, before any epoch is claimed.

        The check only avoids stopping a healthy primary for nothing; `_fence` repeats it. Returns the scope for the
        fence, the incarnation of each voting store, and the log.
        """
        deps, named = self._deps, tuple(self._deps.stores)
        membership = await self._driver.run(newest_announcement(named, deps.keyring), timeout_s=READ_TIMEOUT_S)
        voters = ConfiguredStores(named).known(membership) if membership.generation else named
        statuses = await read_voters({name: deps.stores[name] for name in voters}, deps.keyring, deps.clock)
        log = agreed_format(statuses, deps.keyring, QUORUM)
        incarnations = {name: each.incarnation for name, each in statuses.members.items()}
        scope = Scope(
            tuple(statuses.members),
            Codec(deps.keyring, log.log),
            deps.clock.new_id(),
            QUORUM,
            log.segment_bytes,
            membership=membership,
            settled=deps.cache.entries(incarnations, deps.clock.monotonic()),
        )
        extent = await self._extent(log, scope, await self._driver.run(read_log(scope), timeout_s=READ_TIMEOUT_S))
        await self._check(extent)
        return scope, incarnations, extent

    async def _fence(self, scope: Scope, incarnations: Mapping[str, str], before: Extent, switch: int) -> FencedLog:
        """Claim an epoch, take over the log, check the replica again, and create the slot 0 that names it as heir.

        ``before`` is the log as `_look` read it. If the replica fails the check, slot 0 is created without the new
        heir, because the fenced leader waits for that slot.
        """
        replica = self._replica
        epoch, found = await checked_fence(self._driver, scope, self._deps.stores, incarnations, CATCH_UP)
        extent = await self._extent(before.format, scope, found, before)
        begin = opening(extent.found, extent.found.timeline, extent.end)
        try:
            replay_to = await self._check(extent)
            _check_not_overtaken(replica, before.found, extent.found)
        except (Refused, Unavailable):
            # The fenced leader waits for this epoch's slot 0 before it leads again (heir_admission.py).
            await self._driver.run(start(scope, epoch, begin), timeout_s=READ_TIMEOUT_S)
            raise
        ready = replica.replayed >= replay_to
        heir = Heir(replica.name, replica.started, max(replica.timeline, extent.timeline), ready, epoch, switch)
        begin = replace(begin, heirs=with_heir(begin.heirs, heir))
        first = await self._driver.run(start(scope, epoch, begin), timeout_s=READ_TIMEOUT_S)
        return FencedLog(replace(extent, found=log_after_start(extent.found, first)), ready, replay_to)

    async def _extent(self, log: Format, scope: Scope, found: LogState | None, before: Extent | None = None) -> Extent:
        """Combine the state of the log, ``found``, with its format and the history files of its timelines.

        The history files of ``before`` are reused if the timeline is the same. Raises NotFound if the log is empty.
        """
        if found is None:
            raise NotFound("the log is empty: nothing has been protected yet", hint="start `threefold protect`")
        if before is not None and before.found.timeline == found.timeline:
            return replace(before, found=found)
        deps = self._deps
        reader = Reader({name: deps.stores[name] for name in scope.stores}, deps.clock, lambda _: None)
        return Extent(log, scope.stores, found, await read_histories(reader, deps.keyring, found), ())

    async def _check(self, extent: Extent) -> Lsn:
        """Check that the replica can catch up with the log, and return the LSN up to which it has to replay.

        That LSN is the end of the log's last whole record. Raises Refused if the replica is another database system,
        has another history, or is behind the start of the log, and if a server was promoted since the request.
        """
        replica = self._replica
        check_system(replica, extent.system_identifier)
        newest = ready_heirs(extent.found.heirs)[-1:]
        promoted = replica.timeline < extent.timeline and any(
            each.started == replica.started and each.timeline < extent.timeline for each in newest
        )
        if promoted or (self._saw is not None and extent.found.timeline > self._saw):
            raise Refused(f"a server was promoted since {replica.name} asked for the fence", hint=_TRY_AGAIN)
        replay_to = await last_record_end(self._deps, extent)
        check_history(replica, parse_history(extent.timeline, extent.history_files.get(extent.timeline)), replay_to)
        if replica.replayed < extent.start:
            raise Refused(
                f"{replica.name} is at {replica.replayed}, and the log only begins at {extent.start}",
                hint="promote another replica",
            )
        return replay_to


async def last_record_end(deps: FenceDeps, extent: Extent) -> Lsn:
    """Return the LSN at which the last whole WAL record of the log ends, or the log's start if it has none."""
    size, begin, data = extent.segment_size, extent.end, b""
    while begin > extent.start:  # a record can span segments
        earlier = max(extent.start, segment_start(segment_no(begin - 1, size), size))
        begin, data = earlier, await _read(deps, extent, earlier, begin) + data
        if (end := _last_record_end(data, begin, size)) is not None:
            return end
    return extent.start


async def _read(deps: FenceDeps, extent: Extent, begin: Lsn, end: Lsn) -> bytes:
    """Read the log's WAL from ``begin`` to ``end``. Raises Refused if the stores lack a part of that range."""
    parts = read_wal(deps.stores, deps.keyring, deps.clock, extent, start=begin, end=end)
    try:
        return b"".join([data async for _, _, data in parts])
    except NotFound as error:  # to the caller, NotFound would mean that there is no log
        raise Refused(error.message, hint="promote another replica") from None


def _last_record_end(data: bytes, begin: Lsn, segment_size: int) -> Lsn | None:
    """Return the end of the last whole record in ``data``, which is WAL from ``begin`` on; None if it has none.

    The search goes backwards from the last page that has WAL, because parsing a whole segment takes too long.
    """
    used, pages = len(data.rstrip(b"\0")) // PAGE_BYTES, 1
    while True:
        skipped = max(used - pages, 0) * PAGE_BYTES
        end = last_whole_record_end(memoryview(data)[skipped:], start=Lsn(begin + skipped), segment_size=segment_size)
        if end is not None or not skipped:
            return end
        pages *= 2


def _last_appending_epoch(found: LogState) -> int:
    """Return the newest epoch that has appended entries after its slot 0, or 0 if no epoch has.

    The spools of earlier epochs do not matter to a fence: that epoch has drained them, or has received their WAL again.
    """
    return max((span.epoch for span in found.spans if span.last_slot), default=0)


def _check_not_overtaken(replica: Replica, before: LogState, found: LogState) -> None:
    """Raise Unavailable if another replica became the ready heir between the reads ``before`` and ``found``.

    A catch-up that was slow may belong to an election that is over. It must not bar the heir of a newer election.
    """
    newest = ready_heirs(found.heirs)[-1:]
    if newest and newest != ready_heirs(before.heirs)[-1:] and newest[0].started != replica.started:
        raise Unavailable(f"the log was fenced for {newest[0].name} at the same time", hint=_TRY_AGAIN)
