"""Checks whether the stores would survive an attacker who has this site's keys, and whether they were erased."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from threefold.health.checks.context import Context
from threefold.health.checks.survival_notice import NO_LOCK, is_said_elsewhere
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.reports.erased_stores import read_contents
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader
from threefold.protect.reports.store_memory import recall, remember, survival_of
from threefold.protect.reports.survival import REDUCED, Kept, reductions, with_answers
from threefold.settings.opened_stores import config_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.keeping import ATTACK_PAGE, Keeping
from threefold.storage.stores.keeping_probe import keeping_of

_CONTENTS_S: Final = 10.0
_LOCK_OFF: Final = f"set lock = true for this store if it can lock objects ({ATTACK_PAGE})"
_SFTP_LOCK: Final = f"SFTP has no locks: let its server keep deleted objects ({ATTACK_PAGE})"


async def check_erased(context: Context) -> list[Finding]:
    """Report it if two or three stores answer, but have lost the log."""
    leader = await last_leader(context)
    epoch = max(recall(context.settings).epoch, leader.epoch if leader else 0)
    contents = await read_contents(context.parts.stores, epoch, _CONTENTS_S)
    return list(filter(None, [contents.finding()]))


async def check_keeping(context: Context) -> list[Finding]:
    """Probe what each store keeps, and pass the answers to the leader's beacon and to this machine's memory."""
    settings = context.settings
    leader = await last_leader(context)
    if leader:
        await asyncio.to_thread(remember, settings, epoch=leader.epoch)
    members = [store for store in settings.store if store.name in context.parts.stores]
    answers = await probe_keeping(settings, members, context.parts.clock)
    kept = with_answers((leader and leader.keeping) or recall(settings).keeping, answers)
    context.on_keeping(kept)
    await asyncio.to_thread(remember, settings, keeping=kept)

    findings = list(reductions(kept))
    if context.in_leader:  # it soon repeats a check that has no answer
        findings += [
            Finding(f"{REDUCED}/{each.store}", Severity.UNKNOWN, f"store {each.store}: {each.why}")
            for each in answers
            if not each.answered and Kept(each.store) in kept
        ]
    survival = survival_of(settings, kept)
    if survival is None:
        return findings
    unlocked = list(_without_locks(settings, members, [each.store for each in kept if each.keeps]))
    if not survival.survives and (unlocked or is_said_elsewhere(settings)):
        return [*findings, *unlocked]
    return [*findings, survival.finding(), *_reasons(answers)]


async def probe_keeping(settings: Settings, stores: Iterable[Store], clock: Clock) -> list[Keeping]:
    """Ask each store what it keeps. One that is a folder on this machine keeps nothing, and gets no request."""

    async def answer(store: Store) -> Keeping:
        if store.is_served_here:
            return Keeping(store=store.name, keeps=False, why="is a folder on this machine")
        try:
            return await keeping_of(config_of(settings, store), clock)
        except ThreefoldError as error:  # its key cannot be read
            return Keeping(store=store.name, keeps=None, answered=False, why=error.message)

    return await asyncio.gather(*map(answer, stores))


async def last_leader(context: Context) -> LeaderStatus | None:
    """Return the newest status of a leader, or None if none can be read."""
    if context.in_leader:
        return context.own_status()
    with suppress(ThreefoldError):
        return await read_leader(context.parts.stores, context.parts.keyring)
    return None


def _reasons(answers: Sequence[Keeping]) -> Iterator[Finding]:
    """Say why a store is not known to keep. The test of the stores reports one that does not answer."""
    for each in answers:
        if each.answered and each.why:
            cause = f"{each.store} {each.why}"
            yield Finding(f"keeping/{each.store}", Severity.NOTE, cause, each.hint, subject=f"keeping of {each.store}")


def _without_locks(settings: Settings, stores: Iterable[Store], keeping: Sequence[str]) -> Iterator[Finding]:
    """With [locks], warn of each store that neither locks nor keeps."""
    for store in stores if settings.locked_stores else ():
        if store.name not in (*settings.locked_stores, *keeping):
            yield Finding(
                f"{NO_LOCK}/{store.name}",
                Severity.WARNING,
                "no retention locks",
                _SFTP_LOCK if store.kind.has_keeper else _LOCK_OFF,
                "these credentials can delete all objects",
                subject=f"lock on {store.name}",
            )
