"""The procedure of a switch to this agent's site, from any of its steps to the end.

Each step is decided in the journal before the next one begins. A new process can repeat any step: the fence claims
another epoch and finds the same end, the standby is complete already, the promotion has happened already. Only
``promoting`` cannot be undone, so it is decided in the journal before PostgreSQL is promoted.

Why two sites never acknowledge commits at the same time:

1. Once ``ordered`` is on two stores, a DRaaS server that claims an epoch sees it, and abandons the epoch before slot 0
   (protect/leader/candidacy.py).
2. The fence claims an epoch, seals all lower ones, and creates slot 0. The log then ends at L, permanently: no old
   leader can settle another byte.
3. The standby is replayed to the last whole record before L, and only then promoted. Its copies of the
   application's files are completed for L first (site_files.py). Of several standbys at that path, only the one
   that ``promoting`` names is promoted (copy_id.py).
4. Only an epoch that continues the new timeline acknowledges commits (protect/leader/continuity.py).

The fence's slot 0 adds the standby's unconfirmed WAL to the log, but only before ``fenced`` is decided, and only on the
active site's timeline. An agent that finds a claim above the decided fence fences again, without such WAL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

from threefold.features.failover.switching.copy_id import is_promoted_copy, mark_copy
from threefold.features.failover.switching.site_files import FilesIncomplete, FilesLacking, SiteFiles, confirming_agents
from threefold.features.failover.switching.switch_request import copy_elsewhere
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Fenced, NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.reports.rollbacks import read_voters
from threefold.protect.reports.wake_up import request_wake_up
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind, Switch
from threefold.recover.replay.start_server import Promoted
from threefold.storage.files.choice import Moment
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.claim import highest_claim
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.history import systems_of
from threefold.storage.quorum.kept_data import checked_fence, stores_with_their_data
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.quorum.membership import ConfiguredStores, MembershipChangedError, StoreReplacedError
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S, Extent, agreed_format
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import log_after_start, opening, start
from threefold.storage.stores.store import ObjectStore

# The time limit for the source's clean shutdown, whose checkpoint writes all dirty buffers.
STOP_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.1
_RETRY_S: Final = 1.0
_LEADER_START_S: Final = 3.0


async def set_fence(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    surplus: Callable[[Lsn, int, int], Awaitable[bytes]],
    cache: EntryCache,
) -> Extent:
    """Claim an epoch, seal all lower ones, and create slot 0. Returns the final log, without its history files.

    Slot 0 contains the entries that the take-over found on one store only. So every reader of two stores finds the same
    end of the log.

    Slot 0 also contains the WAL that the standby has received beyond that end. The standby streams some milliseconds
    ahead of the stores, and what it has replayed cannot be undone. No commit in this WAL was confirmed, and the source
    wrote it directly after the last byte of the log, so the log can include it. ``surplus`` returns this WAL, given the
    end, the timeline and the system identifier of the log.

    Raises Unavailable, NotFound, and Fenced if another process claimed a higher epoch: read the journal then.
    """
    driver = Driver(stores, clock)
    membership = await driver.run(newest_announcement(tuple(stores), keyring), timeout_s=READ_TIMEOUT_S)
    voters = ConfiguredStores(tuple(stores)).known(membership) if membership.generation else tuple(stores)
    before = await read_voters({name: stores[name] for name in voters}, keyring, clock)
    log = agreed_format(before, keyring, QUORUM)
    incarnations = {name: each.incarnation for name, each in before.members.items()}
    scope = Scope(
        tuple(before.members),
        Codec(keyring, log.log),
        clock.new_id(),
        QUORUM,
        log.segment_bytes,
        membership=membership,
        settled=cache.entries(incarnations, clock.monotonic()),
    )
    try:
        epoch, found = await checked_fence(driver, scope, stores, incarnations)
    except MembershipChangedError as moved:
        raise StoreReplacedError(moved.membership) from None
    if found is None:
        raise NotFound("the log is empty: no database was protected yet", hint="start `threefold protect`")
    begin = opening(found, found.timeline, found.end)
    system = systems_of(log.log, found.earlier)[-1]
    begin = replace(begin, wal=begin.wal + await surplus(found.end, timeline_of(found.timeline), system))
    first = await driver.run(start(scope, epoch, begin), timeout_s=READ_TIMEOUT_S)
    # A store that was emptied since would have accepted slot 0 in the place of a rival's seal.
    await stores_with_their_data({name: stores[name] for name in scope.stores}, incarnations)
    return Extent(log, scope.stores, log_after_start(found, first), {}, ())


class StandbyCopy(Protocol):
    """The methods of the standby (standby/standby_promotion.py) that a switch needs."""

    @property
    def differences(self) -> list[str]:
        """Return sentences on how this server differs from the primary that it replaces."""

    async def complete(self, end: Lsn, timeline: int, fenced: Extent | None = None) -> None:
        """Stop following the primary, and replay every complete record of the log below ``end``.

        ``fenced`` is the log as the fence has left it. If it is None, the log is read from the stores.
        """

    async def moment(self) -> Moment:
        """Return the moment that `complete` has reached, by which the versions of the files are chosen."""

    async def promote(self, *, settings: Mapping[str, str]) -> Promoted:
        """Promote the standby, with ``settings`` in force from its first write. The call can be repeated."""

    async def confirming_standbys(self) -> set[str]:
        """Return the names of the promoted server's standbys that have confirmed a position."""

    def require(self, standby_names: str) -> None:
        """Make commits wait for ``standby_names``, by setting synchronous_standby_names on the promoted server."""


@dataclass(frozen=True, slots=True)
class SwitchDeps:
    """The dependencies of a switch."""

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    report: Report
    journal: SwitchJournal
    site: str  # the target of the switch, this agent's site
    dsn: str  # by which other sites reach this site's PostgreSQL, without the password
    data_dir: Path
    strict: bool
    ready: Callable[[], Awaitable[StandbyCopy]]  # returns a running standby, restored from the stores if there is none
    # Returns the standby's WAL beyond the log's end, if it has that timeline and system identifier.
    surplus: Callable[[Lsn, int, int], Awaitable[bytes]]
    promoted: Callable[[], Awaitable[StandbyCopy]]  # returns the standby once ``promoting`` is decided
    snapshot: Callable[[], Awaitable[str]]  # takes a snapshot of this site's PostgreSQL and returns its id
    cache: EntryCache  # the entries of the log that were read before the switch
    files: SiteFiles | None = None  # None: the settings have no [[files]]
    by_agent: bool = True  # False: by a command, which may run on several machines concurrently
    on_step: Callable[[Switch], None] = field(default=lambda _: None)  # after each step
    held_up: Callable[[str, str], None] = field(default=lambda *_: None)  # why it waits, and a hint; "": it goes on


class AbandonedError(Exception):
    """The switch ended before ``promoting``."""

    def __init__(self, switch: Switch) -> None:
        """Carry the abandoned ``switch``, with the reason from its last step as the message."""
        super().__init__(str(switch.last.facts.get("why", "")))
        self.switch = switch


async def to_serving(deps: SwitchDeps, switch: Switch) -> Switch:
    """Carry a switch from its last decided step to ``serving``, where this site's PostgreSQL takes writes.

    It waits and retries while the stores or PostgreSQL do not answer. Raises AbandonedError if the switch is abandoned.
    Raises Refused if a later switch has taken over, or if this one promotes another data folder.
    """
    if switch.copy_id and not is_promoted_copy(deps.data_dir, switch):
        raise copy_elsewhere(switch)
    if deps.files is not None and switch.order.facts.get("without_files"):
        # A files agent that an abandoned switch has started would record the files that the copy lacks as deleted.
        await deps.files.stop_agents()
    elif deps.by_agent or switch.took_over:
        _start_files_agents(deps, switch)
    if not switch.took_over:
        preparing = asyncio.create_task(_prepare(deps))
        try:
            switch = await _stopped(deps, switch)
            switch, log = await _fenced(deps, switch)
            copy = await preparing
        finally:
            await cancel_and_wait(preparing)
        files = await _completed(deps, switch, copy, log)
        switch = await _promoting(deps, switch, files)
    if switch.step(StepKind.SERVING) is None:
        switch = await _serving(deps, switch)
    return switch


async def to_protected(deps: SwitchDeps, switch: Switch) -> Switch:
    """Carry a switch from ``serving`` to ``protected``, and return it. In any other step it is returned as it is.

    It waits until an epoch protects the new timeline, makes commits wait for the DRaaS server and the files agents, and
    takes the first snapshot.
    """
    if switch.last.kind is not StepKind.SERVING:
        return switch
    epoch = await _streaming(deps, switch)
    absent = await _secure(deps, switch)
    while True:
        try:
            snapshot = await deps.snapshot()
            break
        except ThreefoldError as error:
            _held_up(deps, "cannot take a snapshot yet", error)
            await deps.clock.sleep(_RETRY_S)
            await deps.journal.propose(switch, StepKind.SERVING)  # raises Refused if a later switch has taken over
    return await _step(deps, switch, StepKind.PROTECTED, epoch=epoch, snapshot=snapshot, **absent)


# --- one step each ---


def _start_files_agents(deps: SwitchDeps, switch: Switch) -> None:
    """Start this site's files agents, unless the switch leaves the files out.

    They work as soon as the site is active, also if another machine's copy has made it so.
    """
    if deps.files is not None and not switch.order.facts.get("without_files"):
        deps.files.start_agents()


async def _prepare(deps: SwitchDeps) -> StandbyCopy:
    """Get the standby ready while the log is being fenced. A cold site is restored here, which may take long."""
    while True:
        try:
            return await deps.ready()
        except Unavailable as error:
            _held_up(deps, "the standby is not ready yet", error)
            await deps.clock.sleep(_RETRY_S)


async def _stopped(deps: SwitchDeps, switch: Switch) -> Switch:
    """Wait until the agent at the source of a planned switch has shut PostgreSQL down cleanly.

    Then not even a commit in progress is lost. Without an agent at the source this step is skipped. After
    `STOP_TIMEOUT_S` the switch is abandoned, and AbandonedError is raised.
    """
    if not switch.planned or not switch.order.facts.get("agent") or switch.step(StepKind.FENCED):
        return switch
    until = deps.clock.monotonic() + STOP_TIMEOUT_S
    while switch.step(StepKind.STOPPED) is None:
        if deps.clock.monotonic() > until:
            why = f"{switch.source} has not stopped within {STOP_TIMEOUT_S:g} s"
            switch = await deps.journal.propose(switch, StepKind.ABANDONED, why=why)
        else:
            await deps.clock.sleep(_POLL_S)
            switch = await _refresh(deps, switch)
        _raise_if_abandoned(switch)
    deps.on_step(switch)
    return switch


async def _fenced(deps: SwitchDeps, switch: Switch) -> tuple[Switch, Extent | None]:
    """Fence the log, which fixes its end, and decide the step ``fenced``, unless the switch has that step.

    The fence is repeated until the step is decided, and each attempt finds the same end. Returns the switch, and the
    log if this process has fenced it. Raises AbandonedError.
    """
    log = None
    if switch.step(StepKind.FENCED) is None:
        deps.report("fencing the log", switch=switch.number, cached_entries=deps.cache.count)
    while switch.step(StepKind.FENCED) is None:
        try:
            surplus = partial(_surplus, deps, switch)
            log = await set_fence(deps.stores, deps.keyring, deps.clock, surplus, deps.cache)
        except (Unavailable, Fenced) as error:
            _held_up(deps, "the log is not fenced yet", error)
            await deps.clock.sleep(_POLL_S)
            switch = await _refresh(deps, switch)
            _raise_if_abandoned(switch)
            continue
        switch = await _step(deps, switch, StepKind.FENCED, epoch=log.epoch, end=log.end, timeline=log.timeline)
    return switch, log


async def _surplus(deps: SwitchDeps, switch: Switch, end: Lsn, timeline: int, system: int) -> bytes:
    """Return the standby's WAL beyond the log's ``end`` if the fence may add it to the log, and otherwise b"".

    The fence calls this after the take-over and before slot 0. The result is empty once a fence is decided, because
    another process may promote at the end of that fence. It is also empty on a timeline that a switch has left, because
    the log must not extend that timeline beyond the fork (tests/system/simulation/switching.py shows both cases).
    """
    switches = await deps.journal.read()
    now = next(each for each in switches.all if each.number == switch.number)
    won = next((each for each in reversed(switches.all) if each.took_over), None)
    serving = won.step(StepKind.SERVING) if won else None
    left = won is not None and (serving is None or int(serving.facts["timeline"]) != timeline)
    if left or now.step(StepKind.FENCED) is not None:
        return b""
    return await deps.surplus(end, timeline, system)


async def _promotion_point(deps: SwitchDeps, switch: Switch, log: Extent | None) -> tuple[Lsn, int, Extent | None]:
    """Return the LSN and the timeline at which the standby is promoted, and the log if it is known.

    They are those of the decided fence, unless a higher epoch was claimed. A process that claimed a higher epoch before
    the fence was decided may still write its surplus into slot 0 of that epoch. So the log is then fenced again, this
    time without a surplus. A process that claims a still higher epoch sees that a fence is decided and adds no surplus.

    ``log`` is the result of this process's own fence, if it has one. A log is returned only if the fence in force is
    this process's, because its epoch has nothing after slot 0. Raises Unavailable or Fenced.
    """
    fenced = _require_step(switch, StepKind.FENCED)
    driver = Driver(deps.stores, deps.clock)
    scope = Scope(tuple(deps.stores), Codec(deps.keyring, 0), deps.clock.new_id())
    if await driver.run(highest_claim(scope, copies=1), timeout_s=READ_TIMEOUT_S) == int(fenced.facts["epoch"]):
        ours = log is not None and log.epoch == int(fenced.facts["epoch"])
        return fenced.lsn("end"), int(fenced.facts["timeline"]), log if ours else None
    surplus = partial(_surplus, deps, switch)
    log = await set_fence(deps.stores, deps.keyring, deps.clock, surplus, deps.cache)
    return log.end, log.timeline, log


async def _completed(deps: SwitchDeps, switch: Switch, copy: StandbyCopy, log: Extent | None) -> dict[str, Any]:
    """Bring the standby and the copies of the files to the log's end, and return the facts about the files.

    Failures are retried. A planned switch is abandoned after `STOP_TIMEOUT_S`, or immediately if only its source has
    some files, so that the source can continue. Raises AbandonedError.
    """
    until = deps.clock.monotonic() + STOP_TIMEOUT_S
    while True:
        try:
            end, timeline, log = await _promotion_point(deps, switch, log)
            await copy.complete(end, timeline, log)
            files = await _completed_files(deps, switch, copy)
        except (Unavailable, Fenced) as error:
            log = None  # other stores may answer by the next attempt
            if switch.planned and (deps.clock.monotonic() > until or isinstance(error, FilesLacking)):
                # Only the source can serve now: let it continue.
                why = f"the standby cannot reach the log's end: {error.message}"
                switch = await deps.journal.propose(switch, StepKind.ABANDONED, why=why)
                _raise_if_abandoned(switch)
            if not isinstance(error, FilesLacking):  # that one names a file, and the reason can reach an alert
                _held_up(deps, "the standby is not complete yet", error)
            await deps.clock.sleep(_RETRY_S if isinstance(error, FilesIncomplete) else _POLL_S)
            switch = await _refresh(deps, switch)
            _raise_if_abandoned(switch)
        else:
            deps.report("copy complete", switch=switch.number, end=str(end))
            return files


async def _completed_files(deps: SwitchDeps, switch: Switch, copy: StandbyCopy) -> dict[str, Any]:
    """Bring the copies of the files to the moment that the standby has reached, and return their facts.

    The facts belong to the step ``promoting``. After a clean stop of the source, its files agents must first have
    stored their last changes. A switch without the files only reports them as skipped. Raises FilesIncomplete.
    """
    if deps.files is None:
        return {}
    if switch.order.facts.get("without_files"):
        return deps.files.skipped()
    if stopped := switch.step(StepKind.STOPPED):
        await deps.files.until_source_stored(stopped.lsn("lsn"))
    return await deps.files.complete(await copy.moment(), planned=switch.planned)


async def _promoting(deps: SwitchDeps, switch: Switch, files: Mapping[str, Any]) -> Switch:
    """Decide the step ``promoting`` for this machine's data folder, which makes this site active irrevocably.

    Raises Refused if the step that was decided names another machine's folder, and AbandonedError.
    """
    copy_id = mark_copy(deps.data_dir, switch, deps.clock.new_id())
    switch = await _step(deps, switch, StepKind.PROMOTING, dsn=deps.dsn, copy_id=copy_id, **files)
    if switch.copy_id != copy_id:
        if deps.files is not None:
            await deps.files.stop_agents()
        raise copy_elsewhere(switch)
    _start_files_agents(deps, switch)
    return switch


async def _serving(deps: SwitchDeps, switch: Switch) -> Switch:
    """Promote the standby, and decide the step ``serving``.

    In strict mode its commits wait from the start for a DRaaS server and this site's files agents.
    """
    copy = await deps.promoted()
    names = wanted_standby_names(_require_step(switch, StepKind.PROMOTING).facts.get("waits", ()))
    promoted = await copy.promote(settings={"synchronous_standby_names": names if deps.strict else ""})
    return await _step(
        deps,
        switch,
        StepKind.SERVING,
        timeline=promoted.timeline,
        at=promoted.at,
        dsn=deps.dsn,
        site=deps.site,
        differences=copy.differences,
    )


async def _secure(deps: SwitchDeps, switch: Switch) -> dict[str, list[str]]:
    """Make the new primary's commits wait for the DRaaS server and for the files agents that confirm.

    Returns the facts for ``protected``: ``absent`` lists the agents that commits are meant to wait for, but do not.
    """
    copy, files = await deps.promoted(), deps.files
    required = _require_step(switch, StepKind.PROMOTING).facts.get("waits", ()) if deps.strict else ()
    agents = list(required)

    async def confirming() -> set[str]:
        """Return the standbys that confirm to the new primary. Raises Refused if a later switch has taken over."""
        await deps.journal.propose(switch, StepKind.SERVING)  # raises Refused if a later switch has taken over
        return await copy.confirming_standbys()

    if files is not None:
        skipped = files.agents.programs if switch.order.facts.get("without_files") else ()
        hoped = [name for name in files.waited if name not in skipped]
        agents = await confirming_agents(
            files, confirming, deps.clock, required=required, hoped=hoped, held_up=deps.held_up
        )
        deps.held_up("", "")
    if not deps.strict or set(agents) != set(required):
        copy.require(wanted_standby_names(agents))
    return {"absent": [name for name in files.waited if name not in agents]} if files else {}


async def _streaming(deps: SwitchDeps, switch: Switch) -> int:
    """Wait until a DRaaS server leads for the new timeline, and return its epoch."""
    timeline, logged = int(_require_step(switch, StepKind.SERVING).facts["timeline"]), False
    began = deps.clock.monotonic()
    while True:
        leader = await read_leader(deps.stores, deps.keyring)
        if leader is not None and leader.timeline == timeline and leader.state == "streaming":
            deps.held_up("", "")
            return leader.epoch
        if leader is not None and leader.idle_s:
            await request_wake_up(deps.stores, deps.keyring, deps.clock, leader)
        if deps.by_agent and not logged and deps.clock.monotonic() - began > READ_TIMEOUT_S:
            logged = True
            deps.report("no protection service protects this site yet: start `threefold protect`", level="error")
        if deps.clock.monotonic() - began > _LEADER_START_S:
            effect = ", so its saves wait" if deps.strict else ""
            deps.held_up(
                f"no protection service protects the new primary yet{effect}",
                "start `threefold protect`, or see its log",
            )
        await deps.clock.sleep(_POLL_S)
        with suppress(Unavailable):
            await deps.journal.propose(switch, StepKind.SERVING)  # raises Refused if a later switch has taken over


# --- the journal ---


async def _step(deps: SwitchDeps, switch: Switch, kind: StepKind, **facts: Any) -> Switch:
    """Decide a step in the journal, retrying while the stores do not answer. Raises AbandonedError."""
    while True:
        try:
            switch = await deps.journal.propose(switch, kind, **facts)
            break
        except Unavailable as error:
            _held_up(deps, f"{kind.value} is not decided yet", error)
            await deps.clock.sleep(_POLL_S)
    _raise_if_abandoned(switch)
    last = switch.last
    deps.held_up("", "")
    deps.report(f"switch: {kind.value}", switch=switch.number, seconds=last.seconds, **dict(last.facts))
    deps.on_step(switch)
    return switch


def _held_up(deps: SwitchDeps, what: str, error: ThreefoldError) -> None:
    """Log why the switch cannot continue yet, and publish that reason with its hint for the operator."""
    deps.report(what, level="warning", **error.for_log())
    deps.held_up(f"{what}: {error.message}", error.hint)


async def _refresh(deps: SwitchDeps, switch: Switch) -> Switch:
    """Return ``switch`` as the journal has it now, or unchanged if the stores do not answer."""
    try:
        switches = await deps.journal.read()
    except Unavailable:
        return switch
    return next(each for each in switches.all if each.number == switch.number)


def _require_step(switch: Switch, kind: StepKind) -> Any:
    """Return the switch's step of this ``kind``, and raise Unavailable if it has none."""
    step = switch.step(kind)
    if step is None:
        raise Unavailable(f"switch {switch.number} has no {kind.value} step")
    return step


def _raise_if_abandoned(switch: Switch) -> None:
    """Stop the work on ``switch`` with AbandonedError if its last step says that it was given up."""
    if switch.abandoned:
        raise AbandonedError(switch)
