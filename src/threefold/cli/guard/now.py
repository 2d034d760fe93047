"""`threefold guard --now`: records a person's decision to go on without protection, and waits until commits return."""

from __future__ import annotations

import asyncio
import os
from contextlib import aclosing, closing, suppress
from math import inf
from typing import Final

from rich.markup import escape

from threefold.cli.guard.options import GuardOptions
from threefold.features.registered import FEATURES
from threefold.health.alerts.alerts_wiring import receivers_of
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judgement import way_out_by_sql
from threefold.health.status.collector import read_holds
from threefold.host.serving.guard_recorder import read_knowledge
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Trait
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.login_refusal import refusal_of
from threefold.protect.components import open_unchecked, primary_of
from threefold.protect.guard.folder import GuardFolder
from threefold.protect.guard.guard_process import guard_pid
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.policy import Reading
from threefold.protect.guard.process_lock import guard_is_frozen, is_running, start_guard
from threefold.protect.leader.primary_watch import PrimaryLink
from threefold.protect.leader.production_choice import is_replaced, judge_despite
from threefold.protect.primary.active_site import GUARD_SESSION, UNABLE_GUARD_SESSION, PrimaryAddress
from threefold.protect.primary.commit_wait import problems
from threefold.settings.sections.sections import Settings

_TIMEOUT_S: Final = 40.0
_UNABLE_S: Final = 8.0  # a guard that expects to fail still tries
_POLL_S: Final = 0.2
_SESSION: Final = "threefold decision"
_DEPOSED_HINT: Final = "saves would be lost here: stop the application, and see `threefold status`"
_UNRECORDED: Final = (
    "Too few stores answer to tell whether another site has taken over. A recovery can warn of this period only if "
    "at least one store answers during it."
)


async def go_on_now(given: GuardOptions) -> None:
    """Let commits return. On a replaced machine, no error offers another way to do that."""
    try:
        await _go_on(given)
    except ThreefoldError as error:
        if await is_replaced(given.settings):
            error.hint = _DEPOSED_HINT
        raise


async def _go_on(given: GuardOptions) -> None:
    settings, output = given.settings, given.output
    if obstacle := settings.needs_unlimited_wait:
        raise Refused(f"the guard cannot be used with {obstacle}", hint=setup_of(settings).way_out)
    output.note("asking the stores and the primary")
    knowledge, answers, works = await _look(settings)
    primary = primary_of(settings, knowledge.dsn)
    async with aclosing(await _open_session(primary)) as session:
        reading = await session.read()
        if deposed := knowledge.deposed(reading.server):
            raise Refused(f"this primary must not confirm saves: {deposed}", hint=_DEPOSED_HINT)
        await _require_our_wait(primary)
        if not reading.ours or works:
            text = "The protection works, and saves return" if reading.ours else "Saves do not wait for Threefold"
            output.result({"going_on": False, "pid": guard_pid(settings)}, f"{text}: nothing was changed.")
            return
        await _hand_over(given, primary, session, reading)
    told = "" if receivers_of(settings) else " No alert is sent: [alerts] has no receiver."
    output.result(
        {"going_on": True, "pid": guard_pid(settings), "stores_answer": answers, "log": guard_files(settings).log},
        "[yellow]Work goes on unprotected.[/] A loss of this site would lose what is saved from now on.",
        f"The protection returns by itself when its cause is repaired: see `threefold status`.{escape(told)}",
        *([] if answers else [_UNRECORDED]),
    )
    while os.getpid() == 1 and is_running(guard_files(settings)):  # the end of a container would end the guard
        await SystemClock().sleep(1.0)


async def _open_session(primary: PrimaryAddress) -> GuardSession:
    """Log in to the primary. The hint of a refused login begins with the way out that needs none."""
    try:
        return await GuardSession.open(primary.dsn, primary.slot, _SESSION)
    except ThreefoldError as error:
        if (refusal := refusal_of(error)) and (refusal.is_lasting or refusal.is_full):
            error.hint = Remedy.of_steps(way_out_by_sql(), error.hint)
        raise


async def _look(settings: Settings) -> tuple[Knowledge, bool, bool]:
    """What is known of the primary, whether the stores answer, and whether commits return with their protection."""
    files = guard_files(settings)
    known = files.knowledge() or Knowledge()
    with suppress(ThreefoldError):
        async with open_unchecked(settings) as parts:
            measuring = asyncio.create_task(read_holds(parts, FEATURES))
            try:
                news, _ = await read_knowledge(parts, known)
                holds = await measuring
            except ThreefoldError as error:
                replaced = await judge_despite(error, parts)
                return known.with_heard(replaced.chain if replaced else ()), False, False
            finally:
                await cancel_and_wait(measuring)
            return known.updated(news), True, holds
    return known, False, False


async def _require_our_wait(primary: PrimaryAddress) -> None:
    """Raise Unavailable if commits wait for something else than Threefold, so that the guard cannot free them."""
    found: tuple[Finding, ...] = ()
    with suppress(ThreefoldError), closing(PrimaryLink(primary, SystemClock(), _SESSION)) as link:
        found = problems((await link.ask()).state, sync=True)
    for each in found:
        if each.blocks_commits and Trait.FOREIGN_WAIT in each.traits:
            raise Unavailable(f"nothing was changed, because {each.text}", hint=each.remedy)


async def _hand_over(given: GuardOptions, primary: PrimaryAddress, session: GuardSession, first: Reading) -> None:
    """Tell the guard, start one if necessary, and wait until it has taken the decision. Raises Unavailable."""
    settings, clock = given.settings, SystemClock()
    files = guard_files(settings)
    _decide(files)
    if not is_running(files) or guard_is_frozen(files):
        start_guard(files, given.config)
    given.output.note("waiting until saves return")
    deadline = clock.monotonic() + _TIMEOUT_S
    unable_since = inf
    while clock.monotonic() < deadline:
        reading = await session.read()
        returns = _has_moved(reading, first) if reading.waiting else await session.shows(GUARD_SESSION)
        if returns or not files.going_on(clock.now()):  # the latter: the protection is back
            return
        is_unable = await session.shows(UNABLE_GUARD_SESSION)
        unable_since = min(unable_since, clock.monotonic()) if is_unable else inf
        if clock.monotonic() - unable_since > _UNABLE_S:
            hint = Remedy.of_steps(await _way_out(primary), Remedy(Command("check").quoted, " shows why"))
            raise Unavailable("the guard gets no WAL sender, so it cannot confirm saves", hint=hint)
        await clock.sleep(_POLL_S)
    otherwise = setup_of(settings).release or await _way_out(primary)
    raise Unavailable(
        f"saves still wait after {_TIMEOUT_S:g} s",
        hint=f"see the guard's log, {files.log} or the journal; otherwise {otherwise}",
    )


async def _way_out(primary: PrimaryAddress) -> str:
    """Return the step that frees the commits without the guard, for this primary's standbys and manager."""
    with suppress(ThreefoldError), closing(PrimaryLink(primary, SystemClock(), _SESSION)) as link:
        state = (await link.ask()).state
        return way_out_by_sql(state.manager, state.standby_names)
    return way_out_by_sql()


def _has_moved(reading: Reading, first: Reading) -> bool:
    """Whether all standbys that PostgreSQL counts are beyond the commits that waited at first."""
    counted = [each for each in reading.senders if each.sync_state in {"sync", "quorum"}]
    behind = [each for each in counted if each.sync_state == "sync" and (each.written or 0) < first.wal_end]
    return any(each.stands_in for each in counted) and not behind


def _decide(files: GuardFolder) -> None:
    try:
        files.set_going_on("asked")
    except OSError as error:
        raise BadInput(
            f"cannot write to {files.path}: {(error.strerror or 'unknown reason').lower()}",
            hint="run this with sudo, or as the user of Threefold's processes",
        ) from None
