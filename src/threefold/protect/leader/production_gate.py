"""Lets a DRaaS server lead only for production, and stores the succession by which a server becomes production.

protect/production/standing.py has the rules and the safety argument. The gate judges twice for each epoch: before the
claim, so that production's leader is not fenced for nothing, and after the fence, where safety depends on it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace

from threefold.kernel.errors import Fenced, ThreefoldError, Unavailable
from threefold.kernel.output import state_events
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_init import Log
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.life import life_of
from threefold.protect.production.primary_judgement import Judgement, keeps_marks
from threefold.protect.production.server_marks import ServerMarks
from threefold.protect.production.standing import (
    DescribedServer,
    LogHead,
    ProductionRole,
    Standing,
    cause_of_succession,
    explanation,
    is_chosen,
    is_owed_the_log,
    standing_of,
    unfinished_epochs,
)
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.stored_fork import StoredFork
from threefold.protect.production.succession import Chain, Succession, SuccessionCause, choices_in_force, next_choice
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader
from threefold.storage.quorum.claim import SUCCESSION, may_have_succession
from threefold.storage.quorum.driver import Driver

_REPLACING = frozenset({SuccessionCause.RECOVERY, SuccessionCause.TAKE_OVER})
_CHOICE_POLL_S = 1.0  # asks only the primary
_JUDGE_AGAIN_S = 30.0  # asks the stores


class NotProduction(Unavailable, kind="Unavailable"):
    """The primary is replaced or a copy, so no epoch begins for it until a person chooses it."""


@dataclass(frozen=True, slots=True)
class ComparedLog:
    """The log after its comparison with the primary: its ``head``, and its ``end`` with the unsettled tail.

    ``lacks`` says that the primary lacks WAL of the log.
    """

    head: LogHead
    end: int
    lacks: bool


class ProductionGate:
    """Judges the primary of one site at each attempt to lead. ``chosen`` is set by `protect --take-over`."""

    def __init__(self, deps: LeaderContext, primary: PrimaryAddress, *, chosen: bool) -> None:
        self._deps = deps
        self._marks = ServerMarks(primary.slot)
        self._option_pending = chosen
        self._unsaved: set[str] = set()  # the marks that only this process knows
        self._chain: Chain = ()
        self._leader: LeaderStatus | None = None
        self._log = ComparedLog(LogHead(), 0, lacks=False)
        self._has_announced = False  # the last claim says that a succession may follow
        self._reported: Standing | None = None
        self.server = DescribedServer(0, 0)
        self.standing = Standing(ProductionRole.PRODUCTION)

    @property
    def is_chosen(self) -> bool:
        """Return whether a person has chosen the primary as the next production."""
        return is_chosen(self.server, self._chain)

    @property
    def is_owed_the_log(self) -> bool:
        """Return whether the chain names the primary, while the log follows a replaced server."""
        return is_owed_the_log(self.server, self._chain, self._log.head)

    @property
    def mark_of_choice(self) -> str:
        """Return the name of the replication slot that appears when a person chooses the primary."""
        return self._marks.chosen(next_choice(self._chain))

    async def judge(self, link: ReplicationLink, log: Log, compared: ComparedLog, *, after_fence: bool) -> None:
        """Find out the standing of the primary at ``link``. Raises Unavailable if it is unknown."""
        before = self._log
        self._log = compared
        if not after_fence:  # before the chain, which then has the succession of the beacon's epoch
            self._leader = await read_leader(self._deps.stores, self._deps.keyring)
        self._chain = await self._stored(log).read(self._chain)
        self.server = await self._read_server(link)
        head = replace(compared.head, life=life_of(self._leader))
        has_grown = (compared.head.part, compared.end) > (before.head.part, before.end)
        if after_fence and not has_grown:
            # A fence also settles entries that were never confirmed, and those are no sign of life.
            head = replace(head, end=before.head.end)
        self._log = replace(compared, head=head)
        self.standing = standing_of(self.server, self._chain, self._log.head)
        if self.standing.role is ProductionRole.COPY and not self.is_chosen:
            await self.remember_meeting(link)
        self._publish()

    def require_production(self) -> None:
        """Raise NotProduction unless the primary may lead, by the last judgement."""
        if self.standing.needs_person and not self.is_chosen:
            raise NotProduction(explanation(self.standing, self._leader), hint="threefold status")

    def announce(self) -> str:
        """Return the purpose for the next claim, which says whether its epoch may replace a server."""
        self._has_announced = self._cause() in _REPLACING
        return SUCCESSION if self._has_announced else ""

    async def begin_log(self, link: ReplicationLink, log: Log) -> None:
        """Make the primary of a log that has not begun production, whatever it was to other stores."""
        self._chain = await self._stored(log).read()
        self.server = await self._read_server(link)
        await self._forget_meeting(link)
        self._log = ComparedLog(LogHead(), 0, lacks=False)
        self._has_announced = True  # there is no production that a late record could replace

    async def store_succession(self, link: ReplicationLink, log: Log, epoch: int) -> None:
        """Put the succession that the primary needs on two stores. Call this between the fence and slot 0.

        Raises Unavailable if the outcome is unknown, or if another server has stored its succession first, and Fenced
        if a higher epoch has.
        """
        cause = self._cause()
        if cause in _REPLACING and not self._has_announced:
            raise Unavailable("the primary's standing has changed since the claim", hint="this is retried")
        if cause is None and await self._may_be_overtaken(log, epoch):
            # A fence does not stop a record that is on its way. Taking its number does.
            cause = SuccessionCause.CONTINUATION
        await self._settle_last_record(log, epoch, adds=cause is not None)
        if self.is_chosen and cause in {None, SuccessionCause.CONTINUATION}:
            await self._decide_open_fork()
        choice = await self._lasting_choice(link) if cause is SuccessionCause.TAKE_OVER else 0
        await self._forget_meeting(link)  # before the succession uses the choice up, in case of a crash in between
        if cause is not None:
            succession = replace(self._succession(cause, epoch), choice=choice)
            await self._put(log, succession)
            self._chain += (succession,)
            self._deps.report("succession stored", number=succession.number, cause=str(cause), server=self.server.id)
        await self._keep_last_choice(link)
        self.standing = Standing(ProductionRole.PRODUCTION)
        self._reported = None
        self._publish()

    async def remember_meeting(self, link: ReplicationLink) -> None:
        """Record on the primary that production lives on another server, so that it stays a copy after a restart."""
        await self._mark(link, self._marks.copy(self.server.timeline))

    async def wait_for_choice(self, link: ReplicationLink, error: NotProduction) -> None:
        """Log why the primary is not led, and wait until a person chooses it, it restarts, or a new look is due."""
        if self.standing != self._reported:
            self._reported = self.standing
            self._deps.report(state_events.NOT_PRODUCTION, level="error", **error.for_log())
        clock = self._deps.clock
        until = clock.monotonic() + _JUDGE_AGAIN_S
        with suppress(Unavailable):
            while clock.monotonic() < until:
                await clock.sleep(_CHOICE_POLL_S)
                if await link.read_slot(self.mark_of_choice):
                    return

    async def _read_server(self, link: ReplicationLink) -> DescribedServer:
        """Ask the primary who it is, and add the marks that only this process knows."""
        if self._option_pending:
            self._option_pending = False
            self._unsaved.add(self.mark_of_choice)
        saved = await self._marks.read_server(link, self._chain)
        own = self._marks.added_to(saved, self._unsaved)
        met_production = saved.met_production or own.met_production
        return replace(saved, met_production=met_production, chosen_for=saved.chosen_for | own.chosen_for)

    async def _mark(self, link: ReplicationLink, name: str) -> None:
        """Leave a mark on the primary. If that fails, the mark lasts as long as this process."""
        try:
            await link.create_empty_slot(name)
            self._unsaved.discard(name)
        except ThreefoldError as error:
            if name not in self._unsaved:
                self._deps.report(f"cannot create the slot {name}", level="error", **error.for_log())
            self._unsaved.add(name)

    async def _unmark(self, link: ReplicationLink, name: str) -> None:
        """Remove a mark from the primary and from this process."""
        self._unsaved.discard(name)
        if await link.read_slot(name):
            await link.drop_slot(name)

    async def _forget_meeting(self, link: ReplicationLink) -> None:
        """Remove the mark of a copy from a primary that becomes production."""
        if self.server.met_production:
            await self._unmark(link, self._marks.copy(self.server.timeline))
            self.server = replace(self.server, met_production=False)

    async def _lasting_choice(self, link: ReplicationLink) -> int:
        """Leave the mark of the choice on the primary, and return its number, or 0 if the mark may not last."""
        await self._mark(link, self.mark_of_choice)
        lasts = await keeps_marks(link.dsn)
        is_saved = await link.read_slot(self.mark_of_choice) is not None
        return next_choice(self._chain) if lasts and is_saved else 0

    async def _decide_open_fork(self) -> None:
        """Record that a person has kept the primary, which is production already. Raises Unavailable."""
        deps = self._deps
        await StoredFork(deps.stores, deps.keyring, deps.clock).decide((self._log.head.part, self._log.end))

    async def _keep_last_choice(self, link: ReplicationLink) -> None:
        """Leave the primary one mark of a choice at most: the one that tells it from its earlier clones."""
        kept = choices_in_force(self._chain, self.server.system)
        for number in self.server.chosen_for - kept:
            await self._unmark(link, self._marks.chosen(number))
        if self.server.takes_writes:  # it may have lost the mark, and its guard cannot compare the WAL
            for number in kept - self.server.chosen_for:
                await self._mark(link, self._marks.chosen(number))
        self.server = replace(self.server, chosen_for=kept)

    def _cause(self) -> SuccessionCause | None:
        """Return the cause of the succession that the primary needs, by the last judgement."""
        compared = self._log
        return cause_of_succession(self.server, self._chain, compared.head, chosen=self.is_chosen, lacks=compared.lacks)

    async def _may_be_overtaken(self, log: Log, epoch: int) -> bool:
        """Decide whether the succession of a lower epoch may still reach the stores."""
        epochs = unfinished_epochs(self._chain, self._log.head, epoch)
        return await Driver(self._deps.stores, self._deps.clock).run(may_have_succession(log.members, epochs))

    async def _settle_last_record(self, log: Log, epoch: int, *, adds: bool) -> None:
        """Bring the last record to two stores if the epoch relies on it: an interrupted attempt may have left one copy.

        ``adds`` says that the epoch is about to add a record. Raises Fenced or Unavailable.
        """
        if not self._chain or not self._chain[-1].system:
            return
        last = self._chain[-1]
        head = self._log.head
        if last.epoch > epoch:
            raise Fenced(f"epoch {epoch} was ended by another protection service before it started")
        if adds or last.epoch > head.epoch or not head.is_beyond(last.log_end):
            await self._put(log, last)

    async def _put(self, log: Log, succession: Succession) -> None:
        """Put a succession on two stores. Raises Unavailable if another one has its number."""
        if not await self._stored(log).put(succession):
            raise Unavailable("another server has just taken over", hint="this is retried")

    def _succession(self, cause: SuccessionCause, epoch: int) -> Succession:
        """Describe the primary's succession to the server that the log has followed up to the fence of ``epoch``."""
        head = self._log.head
        return Succession(
            number=len(self._chain) + 1,
            cause=cause,
            system=self.server.system,
            server=self.server.id,
            timeline=self.server.timeline,
            predecessor=head.server,
            replaced_timeline=head.timeline,
            epoch=epoch,
            part=head.part,
            end=int(self._log.end),
            server_end=self.server.wal_end,
            at=self._deps.clock.now().isoformat(timespec="seconds"),
            host=self._deps.host,
            replaced_host=self._leader.host if self._leader else "",
        )

    def _publish(self) -> None:
        """Pass the judgement on to the monitoring and to the guard's upkeep."""
        self._deps.on_judgement(Judgement(self.standing, self.server, self._chain, self._leader))

    def _stored(self, log: Log) -> StoredChain:
        """Return the chain in the voting stores. One that was emptied must not say that a record is absent."""
        deps = self._deps
        return StoredChain({name: deps.stores[name] for name in log.members}, deps.keyring, deps.clock)
