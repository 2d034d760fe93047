"""Takes over the leadership of the log for one epoch, from the claim to slot 0.

The steps, in the order that docs/explanation/quorum-log.md describes: read the log and compare the primary with it;
claim an epoch; take over the earlier epochs; check that this site may still lead; compare the primary again; store the
history of its timeline; create slot 0. The first comparison only avoids fencing a healthy leader for nothing. Safety
rests on the second comparison and on the seals. The first attempt after a switch omits the first comparison: the switch
has fenced the leader, and has compared its standby with the log.

**Why two sites never acknowledge commits at the same time.** A switch has three steps. It writes its order to two
stores. It fences: it claims an epoch F and takes over all earlier epochs, which fixes the end of the log at an LSN L.
It then records ``promoting``, and only after that is a PostgreSQL promoted at L. Let C be an epoch that a DRaaS server
claims for the old site at any time:

- C < F: the take-over by F has sealed C, or has adopted the entries that C had written. C settles nothing beyond L.
- C > F: epoch numbers are never skipped (quorum/claim.py), so the claim of C follows the claim of F, and F was claimed
  after the order was on two stores. The owner of C reads the journal of switches after its take-over and before slot 0.
  It reads two stores, and at least one of them holds the order. So it finds the order and gives C up.

Nothing is therefore acknowledged beyond L for the old site, however slow a process is. Reading the journal *before* the
claim would prove nothing, because the order and the fence could happen in between. The answer of a store that has lost
its data does not count, neither here nor in protect/sites/step_consensus.py. tests/system/simulation/switching.py
simulates this argument and shows that it fails when a step is left out.

**A new part of the log** begins where the primary cannot continue the log (continuity.py). Its first epoch takes the
same steps as any other: claim, take-over, check of the site, comparison with the primary, slot 0. Slot 0 then begins
with an empty history. So the argument above holds for it too: an old site gets no slot 0, whatever its contents.
Changes that are not on two stores yet, or only in the spool, belong to the part that ends. A separate epoch, which
receives nothing from the primary, brings them to two stores first.

**A catch-up** fences like a switch, but leaves its order in slot 0 (catch_up_fence.py). The check for it, in
heir_admission.py, follows the take-over for the same reason as the check of the site.

**A recovered server** replaces production by a succession. production_gate.py reads the chain after the take-over, and
extends it before slot 0.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.postgres.wal.timeline import begins_at, fork_point, parse_history
from threefold.protect.leader.continuity import LogContinuation, NewPart
from threefold.protect.leader.heir_admission import Admission
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_comparison import LogComparison, compare, history_file, same_lineage, wal_of_primary
from threefold.protect.leader.log_init import Log, revoke
from threefold.protect.leader.production_gate import ComparedLog, ProductionGate
from threefold.protect.primary.active_site import ActiveSite, ReadActiveSite, SiteChangedError
from threefold.protect.production.standing import LogHead, ProductionRole, Standing
from threefold.protect.reports.lost_commits import reason_of_part
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM, WIDE_WINDOW
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.heirs import Heirs
from threefold.storage.quorum.history import EarlierPart, systems_of
from threefold.storage.quorum.history import History as Spans
from threefold.storage.quorum.history_files import open_history, seal_history
from threefold.storage.quorum.kept_data import checked_fence
from threefold.storage.quorum.leader_change import Resumed, resume, segment_on_two
from threefold.storage.quorum.log_parts import line_of, part_of, timeline_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import Codec, LogObject
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import EpochOpening, opening, opening_of_part, start
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed

_MAX_SURPLUS_BYTES: Final = 16 * 1024 * 1024  # the most WAL that `_completed` adds to one slot 0
_RECENT_EPOCHS: Final = 8  # so far back, an interrupted succession is looked for
_FIRST_BYTES: Final = 8192  # so many first bytes of a timeline hold the record of its promotion, with the time


@dataclass(frozen=True, slots=True)
class Leadership:
    """An epoch that this process has claimed and begun.

    ``first`` is the epoch's slot 0, ``spans`` are the earlier epochs of its part of the log, and ``earlier`` the parts
    before that one. ``resumed`` says where the writing of segments continues. ``spool_fits`` says whether the log
    continues in the spool that was found.

    With ``settles_only``, the epoch only brings the existing entries to two stores, and ends: the primary does not
    continue this part of the log, or its timeline is fenced. ``new_part`` says why this epoch began a new part, and is
    None if it did not. ``dsn`` leads to the server that was compared with the log.
    """

    scope: Scope
    epoch: int
    first: LogObject
    spans: Spans
    resumed: Resumed
    spool_fits: bool = False
    earlier: tuple[EarlierPart, ...] = ()
    settles_only: bool = False
    new_part: NewPart | None = None
    dsn: str = field(default="", repr=False)

    @property
    def system_identifier(self) -> int:
        """Return the system identifier of the database whose WAL this epoch holds."""
        return systems_of(self.scope.codec.log, self.earlier)[-1]

    @property
    def part_start(self) -> Lsn:
        """Return the LSN at which this epoch's part of the log begins."""
        return self.spans[0].start if self.spans else self.first.header.start

    @property
    def counted(self) -> Spans:
        """Return the earlier epochs whose entries belong to the log, including those of earlier parts."""
        return (*(span for part in self.earlier for span in part.spans), *self.spans)


class Candidate:
    """One attempt to lead the log for one primary.

    An attempt must not be reused after a long wait. It knows which stores voted when it began, and a store that was
    silent then may be needed for the quorum by now.
    """

    def __init__(  # noqa: PLR0913 - each check of an attempt has its own object
        self,
        deps: LeaderContext,
        log: Log,
        link: ReplicationLink,
        comparison: LogComparison,
        active: ActiveSite,
        read_active_site: ReadActiveSite,
        *,
        gate: ProductionGate,
        own_end: tuple[int, int] | None = None,
        admission: Admission | None = None,
    ) -> None:
        """Prepare an attempt to lead for the primary of the site ``active``.

        ``link`` is the connection to that primary, which ``comparison`` compares with the log. ``own_end`` is the epoch
        and the last settled slot of a blocked epoch that this process wrote (see `Scope`).
        """
        self._stores = deps.stores
        self._keyring = deps.keyring
        self._clock = deps.clock
        self._report = deps.report
        self._log = log
        self._link = link
        self._active = active
        self._read_active_site = read_active_site
        self._comparison = comparison
        self._driver = Driver(deps.stores, deps.clock)
        self._cache = deps.cache
        self._gate = gate
        self._admission = admission or Admission(deps, active.switch)
        self._scope = Scope(
            log.members,
            Codec(deps.keyring, log.format.log),
            deps.clock.new_id(),
            QUORUM,
            log.format.segment_bytes,
            settled=self._cache.entries(log.incarnations, deps.clock.monotonic()),
            membership=log.membership,
            own_end=own_end,
            primary_resends=True,
        )

    @property
    def writer(self) -> str:
        """Return the random id under which this attempt claims its epoch and writes to the log."""
        return self._scope.writer

    async def compare_with_log(self) -> NewPart | None:
        """Compare the primary with the log before any claim, and return why a new part has to begin, if one has to.

        Changes nothing in the stores. Returns None if the primary continues the log, or the log has not begun. Raises
        Refused for another database system, Barred for a deposed primary, and NotProduction
        for a replaced one or a copy.
        """
        decision = await compare(self._driver, self._scope, self._comparison)
        if decision is not None and self._comparison.found is not None:
            await self._admit(self._comparison.found, decision, after_fence=False)
        return decision if isinstance(decision, NewPart) else None

    async def lead(
        self, restart: Lsn, *, may_begin_part: bool = False, claimed: Callable[[int], None] = lambda _: None
    ) -> Leadership:
        """Become the leader: claim an epoch, take over, check the site and the primary again, and create slot 0.

        ``restart`` is the oldest LSN that the replication slot keeps; a new log begins in that WAL segment.
        ``may_begin_part`` means that an earlier `compare_with_log` found that a new part has to begin, and that no
        leader is alive. Without it a new part raises Unavailable, so that the caller repeats those checks. ``claimed``
        is called with the epoch's number after the claim and before the take-over.

        Raises SiteChangedError, Fenced, Refused or Unavailable if the epoch cannot begin.
        """
        cached = self._cache.count
        await self._revoke_rolled_back()
        # The checks follow the fence. Before it, the old leader could still append, or a switch be ordered, unnoticed.
        purpose = self._gate.announce()
        epoch, found = await checked_fence(
            self._driver, self._scope, self._stores, self._log.incarnations, purpose, claimed
        )
        await self._check_site_active(epoch)
        found, decision = await self._check_primary(found)
        if isinstance(decision, NewPart) and not may_begin_part:
            raise Unavailable(f"a new part of the log has to begin: {decision.reason}", hint="it is tried again")
        await self._gate.store_succession(self._link, self._log, epoch)

        # All checks have passed. Slot 0 now fixes where the lower epochs end.
        begin, settles_only = await self._choose_opening(found, decision, epoch, restart)
        begin = replace(begin, window=WIDE_WINDOW)
        first = await self._driver.run(start(self._scope, epoch, begin), timeout_s=READ_TIMEOUT_S)
        resumed = await self._driver.run(resume(self._scope, found, first))
        self._cache.clear()
        self._report_leading(epoch, begin, cached)

        keeps_timeline = found is not None and begin.timeline == found.timeline
        new_part = decision if isinstance(decision, NewPart) and not settles_only else None
        return Leadership(
            scope=replace(self._scope, settled=None),
            epoch=epoch,
            first=first,
            spans=begin.history,
            resumed=resumed,
            spool_fits=self._comparison.spool is not None and keeps_timeline,
            earlier=begin.earlier,
            settles_only=settles_only,
            new_part=new_part,
            dsn=self._link.dsn,
        )

    async def _revoke_rolled_back(self) -> None:
        """Take the vote from a store that was set back, before this leader's beacon replaces the proof of that."""
        for name, reason in self._log.rolled_back.items():
            self._report("store lost", level="error", store=name, reason=reason)
            if name not in self._log.members:
                await revoke(self._stores[name])

    async def _check_primary(self, found: LogState | None) -> tuple[LogState | None, LogContinuation | NewPart | None]:
        """Compare the primary with the log as the take-over has ``found`` it, and check that it may lead.

        Returns that log with the heirs for slot 0, and the result of the comparison. Both are None for a new log.
        """
        if found is None:
            await self._comparison.check_first_system()
            await self._gate.begin_log(self._link, self._log)
            return None, None
        decision = await self._comparison.decide(found)
        heirs = await self._admit(found, decision, after_fence=True)
        return replace(found, heirs=heirs), decision

    async def _choose_opening(
        self, found: LogState | None, decision: LogContinuation | NewPart | None, epoch: int, restart: Lsn
    ) -> tuple[EpochOpening, bool]:
        """Return the content of slot 0, and whether the epoch only settles the log (`Leadership.settles_only`)."""
        if found is None:
            return await self._opening_of_log(restart), False
        if isinstance(decision, NewPart):
            if found.tail or self._comparison.spool is not None:
                # This WAL belongs to the part that ends, and has to be on two stores before the next part begins.
                return opening(found, found.timeline, found.end), True
            begin = await self._opening_of_part(found, epoch, decision)
        else:
            begin = await self._opening(found, decision)
            fork = await self._end_of_fenced_timeline(begin)
            if fork is not None:
                return await self._completed(begin, fork), True
        if begin.heirs and begin.timeline != found.timeline:
            begin = await self._with_first_bytes(begin)
        return begin, False

    def _report_leading(self, epoch: int, begin: EpochOpening, cached_entries: int) -> None:
        """Log that the epoch has begun, and where in the log."""
        self._report(
            "leading",
            epoch=epoch,
            part=part_of(begin.timeline),
            timeline=timeline_of(begin.timeline),
            at=str(begin.end),
            writer=self.writer[:8],
            cached_entries=cached_entries,
        )

    async def _admit(self, found: LogState, decision: LogContinuation | NewPart, *, after_fence: bool) -> Heirs:
        """Check that the primary is production and that no catch-up bars it. Returns the heirs for slot 0."""
        gate = self._gate
        await gate.judge(self._link, self._log, self._compared(found, decision), after_fence=after_fence)
        if gate.standing != Standing(
            ProductionRole.REPLACED
        ):  # after a promotion, the heir says more precisely what happened
            gate.require_production()
        if gate.is_chosen:
            self._admission.overrule(gate.mark_of_choice)
        heirs = await self._admission.check(found, self._link, decision)
        gate.require_production()
        return heirs

    def _compared(self, found: LogState, decision: LogContinuation | NewPart) -> ComparedLog:
        """Describe the log ``found`` for the judgement of the primary's standing."""
        begun = {span.epoch for span in found.spans} | {span.epoch for part in found.earlier for span in part.spans}
        recent = range(max(found.epoch - _RECENT_EPOCHS, 1), found.epoch)
        head = LogHead(
            system=systems_of(self._log.format.log, found.earlier)[-1],
            part=part_of(found.timeline),
            timeline=timeline_of(found.timeline),
            epoch=found.epoch,
            end=found.placed,
            server=self._comparison.log_server,
            continued=isinstance(decision, LogContinuation),
            skipped=tuple(number for number in recent if number not in begun),
        )
        return ComparedLog(head, found.end, lacks=isinstance(decision, NewPart) and decision.lacks)

    async def _opening_of_log(self, restart: Lsn) -> EpochOpening:
        """Prepare the very first slot 0 of a log, which begins in the WAL segment that holds ``restart``."""
        timeline, at = await self._segment_start_near(restart)
        return opening(None, await self._free_line(timeline, 0), at)

    async def _opening(self, found: LogState, continuation: LogContinuation | None) -> EpochOpening:
        """Prepare the slot 0 of an epoch in which the primary continues the log, and store its timeline's history.

        Raises Unavailable if the stores hold another server's history of that timeline.
        """
        if continuation is None:
            raise ValueError("a log that was found is compared with the primary")
        line = line_of(part_of(found.timeline), continuation.timeline)
        at = continuation.at
        if found.tail and line != found.timeline:
            # The tail belongs to the old timeline. This epoch only brings it to two stores; the next one switches.
            line = found.timeline
            at = found.end
        if not await self._put_history(line):
            raise Unavailable(f"another server's history of timeline {timeline_of(line)} was put into the stores")
        return opening(found, line, at)

    async def _end_of_fenced_timeline(self, begin: EpochOpening) -> Lsn | None:
        """Return the LSN at which the promoted primary left the epoch's timeline, if a catch-up has fenced it.

        An epoch on a fenced timeline must not stream: after a reconnection, the stream could be the old primary's.
        Returns None if no catch-up has fenced the timeline, or the primary has not left it.
        """
        timeline = timeline_of(begin.timeline)
        if all(each.timeline < timeline for each in begin.heirs):
            return None
        own = (await self._link.identify()).timeline
        history = parse_history(own, await self._link.timeline_history(own))
        return fork_point(history, timeline)

    async def _with_first_bytes(self, begin: EpochOpening) -> EpochOpening:
        """Add the first WAL of a new timeline to its slot 0, so that the log identifies the promoted server.

        Two heirs can begin a timeline of the same number at the same LSN, but these bytes differ between them.
        """
        identity = await self._link.identify()
        history = parse_history(identity.timeline, await self._link.timeline_history(identity.timeline))
        left = fork_point(history, timeline_of(begin.timeline))
        if left is None:  # the primary is still on this timeline
            began = max(begins_at(history), begin.end)
            end = identity.flushed
        else:
            began = begin.end
            end = left
        return await self._completed(begin, min(end, Lsn(began + _FIRST_BYTES)))

    async def _completed(self, begin: EpochOpening, fork: Lsn) -> EpochOpening:
        """Extend the WAL in the planned slot 0 with the primary's WAL up to ``fork``, by at most 16 MiB.

        An example is the WAL that a replica had received beyond the end of the log before its promotion.
        """
        if fork <= begin.end:
            return begin
        end = min(fork, Lsn(begin.end + _MAX_SURPLUS_BYTES))
        surplus = await wal_of_primary(self._link.dsn, self._clock, begin.end, end, timeline_of(begin.timeline))
        return replace(begin, wal=begin.wal + surplus)

    async def _opening_of_part(self, found: LogState, epoch: int, why: NewPart) -> EpochOpening:
        """Prepare the slot 0 that begins a new part of the log, and that records why the previous part ended.

        The part begins in the WAL segment that the primary writes now, because the snapshot that it needs is taken
        later. The newest segment of the previous part is first brought to two stores.
        """
        flushed = (await self._link.identify()).flushed
        timeline, at = await self._segment_start_near(flushed)
        line = await self._free_line(timeline, part_of(found.timeline) + 1)
        if found.segment is not None:
            await self._driver.run(segment_on_two(self._scope, found.segment.timeline, found.segment.number))
        ended = self._clock.now().isoformat(timespec="seconds")
        reason = reason_of_part(why.reason, lacks=why.lacks)
        return opening_of_part(found, epoch, line, at, ended=ended, reason=reason, successor=why.successor)

    async def _free_line(self, timeline: int, part: int) -> int:
        """Store the timeline's history under the first usable part number from ``part`` on, and return that line.

        A line combines a part and a timeline (storage/quorum/log_parts.py). A part number is skipped if an earlier
        attempt, which did not reach slot 0, has stored another server's history under the same name.
        """
        while not await self._put_history(line_of(part, timeline)):
            part += 1
        return line_of(part, timeline)

    async def _segment_start_near(self, near: Lsn) -> tuple[int, Lsn]:
        """Return the primary's timeline, and the start of the WAL segment in which a new log or part can begin.

        That is the segment that holds ``near``, or the timeline's first segment if the timeline began after ``near``.
        """
        timeline = (await self._link.identify()).timeline
        history = parse_history(timeline, await self._link.timeline_history(timeline))
        size = self._log.format.wal_segment_bytes
        at = max(near, begins_at(history))
        return timeline, segment_start(segment_no(at, size), size)

    async def _check_site_active(self, epoch: int) -> None:
        """Give the claimed epoch up, by raising SiteChangedError, if a switch to another site was ordered.

        This runs after the take-over. The order of a switch that fenced an epoch below ours is in the journal by then.
        A later switch will fence ours.
        """
        now = await self._read_active_site()
        if not now.is_still(self._active):
            self._report("epoch given up: a switch was ordered", epoch=epoch, switch=now.newest, active=now.site)
            raise SiteChangedError

    async def _put_history(self, line: int) -> bool:
        """Put the primary's ``.history`` file of a timeline on two stores, before any WAL of that timeline.

        Retries until two stores have the file. Returns False if a store holds a different file under the same name.
        Timeline 1 has no such file, so the result is True for it.
        """
        content = await history_file(self._link, timeline_of(line))
        if content is None:
            return True
        key = object_keys.timeline_key(line)
        body = seal_history(self._keyring, line, content)
        # If a copy exists, perhaps encrypted under an older key, its bytes are the object: use them for missing copies.
        copies = await asyncio.gather(*(self._stores[member].read(key) for member in self._log.members))
        for answer in copies:
            with suppress(Damaged):
                if isinstance(answer, bytes) and same_lineage(line, open_history(self._keyring, line, answer), content):
                    body = answer
        while True:
            answers = await asyncio.gather(
                *(create_confirmed(self._stores[member], key, body) for member in self._log.members)
            )
            if any(isinstance(answer, KeyTaken) for answer in answers):
                return False
            if sum(isinstance(answer, Stored) for answer in answers) >= QUORUM:
                return True
            await self._clock.sleep(1.0)
