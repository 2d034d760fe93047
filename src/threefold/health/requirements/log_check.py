"""The log check of `threefold check`: would `threefold protect` continue the log for this primary? Read-only."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, Refused, ThreefoldError, UnknownMasterKey
from threefold.kernel.features import Feature, FeatureGate, allow_all
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.report import discard_event
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.replication.slots import invalidated
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.leader.continuity import LogContinuation, NewPart
from threefold.protect.leader.heir_admission import Barred, current_heirs, find_bar
from threefold.protect.leader.log_comparison import HeldBack, LogComparison, compare
from threefold.protect.leader.log_init import is_uninitialised, open_or_create_log
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.primary_judgement import judge_primary
from threefold.protect.production.standing import explanation, is_chosen
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.heirs import Heirs, ready_heirs
from threefold.storage.quorum.membership import Membership, MembershipChangedError
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import read_store_statuses
from threefold.storage.stores.store import ObjectStore

_PROTECT: Final = Remedy("-- shell: ", Command("protect"))
_NAME: Final = "log"


@dataclass(frozen=True, slots=True)
class LogCheck:
    """The result of comparing the primary with the log.

    ``caught_up`` names the replica whose catch-up has succeeded, if no promotion without a catch-up has followed.
    """

    finding: Finding
    caught_up: str = ""


async def check_log(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    primary: PrimaryAddress,
    membership: Membership,
    *,
    spool: Path | None = None,
    gate: FeatureGate = allow_all,
    switch: int = 0,
) -> LogCheck:
    """Check whether `threefold protect` would continue the log for this primary, begin a new part, or refuse.

    ``spool`` is the file on this machine that holds commits that the log does not have yet, if one exists. ``switch``
    is the number of the switch that made the primary's site active. It has ended the fences of earlier catch-ups.
    """
    if spool is not None:
        cause = f"{spool} holds saves that may not be in the stores yet"
        effect = "`threefold protect` writes them to the log first, or sets the file aside if the log has gone on"
        return LogCheck(Finding("log-spool", Severity.WARNING, cause, _PROTECT, effect, subject=_NAME))
    rolled_back: dict[str, str] = {}
    try:
        decision, caught_up = await _decide(
            stores, keyring, clock, primary, membership, gate, switch=switch, on_rollbacks=rolled_back.update
        )
        lost = await invalidated(primary.dsn, primary.slot)
    except (BadInput, Refused, HeldBack, Barred) as error:
        return LogCheck(error.as_finding("log-refused", Severity.CRITICAL, subject=_NAME))
    except MembershipChangedError:
        cause = "a store is being replaced: check the log again when that is finished"
        return LogCheck(Finding("log-unchecked", Severity.WARNING, cause, subject=_NAME))
    except ThreefoldError as error:
        return LogCheck(_with_rollbacks(_of_failed_read(error), rolled_back))
    with suppress(ThreefoldError):
        judgement = await judge_primary(primary, stores, keyring, clock) if decision else None
        if judgement and judgement.standing.needs_person and not is_chosen(judgement.server, judgement.chain):
            cause = explanation(judgement.standing, judgement.leader)
            return LogCheck(
                Finding(
                    "log-production", Severity.WARNING, cause, Remedy("-- shell: ", Command("status")), subject=_NAME
                )
            )
    found = finding(decision, lost or "")
    if rolled_back and not found.is_fault:
        cause = "; ".join(_rollback_causes(rolled_back))
        remedy = "a running Threefold fills the store by itself"
        found = Finding("log-store-set-back", Severity.WARNING, cause, remedy, subject=_NAME)
    return LogCheck(found, caught_up)


async def held_back(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    primary: PrimaryAddress,
    membership: Membership,
    gate: FeatureGate,
) -> HeldBack | None:
    """Find out whether `threefold protect` cannot begin a new part of the log because of older processes.

    Returns the error with which it waits for them, or None if it does not wait or that is unknown.
    """
    try:
        if await gate(Feature.LOG_PARTS):
            await _decide(stores, keyring, clock, primary, membership, gate)
    except (ThreefoldError, MembershipChangedError) as error:
        return error if isinstance(error, HeldBack) else None
    return None


def _rollback_causes(rolled_back: Mapping[str, str]) -> list[str]:
    """Describe each store that was set back to an older state."""
    return [f"store {name} lacks data: {reason}" for name, reason in sorted(rolled_back.items())]


def _with_rollbacks(failure: Finding, rolled_back: Mapping[str, str]) -> Finding:
    """Add the stores that were set back to a failed read. A store that is away may have what they lack."""
    if not rolled_back:
        return failure
    failure = failure.extended(after="".join(f"; {each}" for each in _rollback_causes(rolled_back)))
    return replace(failure, remedy=Remedy.of_steps("first bring back any store that is away", failure.remedy))


def _of_failed_read(error: ThreefoldError) -> Finding:
    """Describe why the log could not be compared. A master key that this host lacks is no loss of data."""
    if isinstance(error, Damaged) and not isinstance(error, UnknownMasterKey):
        cause = f"the log is unreadable ({error.message})"
        remedy = Remedy("run ", Command("store scrub").quoted, ", and then see ", Command("status").quoted)
        return Finding(
            "data-lost/log", Severity.CRITICAL, cause, remedy=remedy, consequence="a recovery would fail", subject=_NAME
        )
    unchecked = error.as_finding("log-unchecked", Severity.WARNING, subject=_NAME)
    return unchecked.within("unknown whether the primary continues the log: ")


def finding(decision: LogContinuation | NewPart | None, lost_slot: str) -> Finding:
    """Turn the result of comparing the primary with the log into a finding.

    ``decision`` is None if there is no log yet. ``lost_slot`` says why the primary has invalidated our replication
    slot, or is "".
    """
    slot = f"; the replication slot was lost ({lost_slot}), and protect creates it again" if lost_slot else ""
    if decision is None:
        return Finding("log", Severity.OK, "the stores hold no log yet: protect begins one", subject=_NAME)
    if isinstance(decision, LogContinuation):
        return Finding("log", Severity.OK, f"the primary continues the log at {decision.at}{slot}", subject=_NAME)
    lacks = "; saves that it lacks stay recoverable from the stores" if decision.lacks else ""
    cause = f"protect will begin a new part of the log and take a new snapshot, because {decision.reason}{slot}{lacks}"
    cause += "; a copy or a replaced primary first needs --take-over" if decision.lacks else ""
    return Finding("log-new-part", Severity.WARNING, cause, _PROTECT, subject=_NAME)


async def _decide(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    primary: PrimaryAddress,
    membership: Membership,
    gate: FeatureGate,
    *,
    switch: int = 0,
    on_rollbacks: Callable[[Mapping[str, str]], None] = lambda _: None,
) -> tuple[LogContinuation | NewPart | None, str]:
    """Compare the primary with the log as `threefold protect` would, without writing anything.

    Returns the decision, which is None without a log, and the value for `LogCheck.caught_up`. Raises Barred if a
    catch-up has fenced this primary. ``on_rollbacks`` receives the stores that were set back, each with the reason.
    """
    driver = Driver(stores, clock)
    async with await ReplicationLink.connect(primary.dsn, application_name="threefold check", clock=clock) as link:
        statuses = await driver.run(read_store_statuses(tuple(stores)))
        if len(statuses.members) < QUORUM and not membership.generation and await is_uninitialised(stores, statuses):
            return None, ""
        log = await open_or_create_log(stores, keyring, clock, discard_event, None, membership)
        on_rollbacks(log.rolled_back)
        codec = Codec(keyring, log.format.log)
        scope = Scope(
            log.members,
            codec,
            clock.new_id(),
            QUORUM,
            log.format.segment_bytes,
            membership=log.membership,
            primary_resends=True,
        )
        comparison = LogComparison(
            stores=stores, log=log, keyring=keyring, clock=clock, link=link, dsn=primary.dsn, gate=gate
        )
        decision = await compare(driver, scope, comparison)
        found = comparison.found
        heirs = tuple(each for each in current_heirs(found) if each.switch >= switch) if found else ()
        upgraded = isinstance(decision, NewPart) and decision.successor
        if found and heirs and decision and not upgraded and (bar := await find_bar(heirs, found, link, decision)):
            raise bar[1]
        return decision, await _caught_up(heirs, link)


async def _caught_up(heirs: Heirs, link: ReplicationLink) -> str:
    """Return the name of the newest ready heir, or "" if there is none or a later promotion had no catch-up."""
    if not (ready := ready_heirs(heirs)):
        return ""
    timeline = (await link.identify()).timeline
    switches = parse_history(timeline, await link.timeline_history(timeline)).switches
    return ready[-1].name if all(each.timeline <= ready[-1].timeline for each in switches) else ""
