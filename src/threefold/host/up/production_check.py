"""Keeps `threefold up` from replacing production unasked: it asks, refuses or warns, and applies --take-over."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final, Self

from threefold.host.up.flow import UpDialogue
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.remedy import Remedy
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.components import primary_of
from threefold.protect.leader.production_choice import (
    choose_as_production,
    decide_open_fork,
    judge_server,
    other_system_error,
    refuse_take_over_if_retired,
    remember_replacement,
    standing_reason,
    withdraw_choice,
)
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.primary_judgement import Judgement
from threefold.protect.production.standing import ProductionRole, is_chosen
from threefold.protect.reports.check_results import reported
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.settings.home import Home

_POLL_S: Final = 2.0
_CONSEQUENCE: Final = (
    "If this database takes over, the other one stops confirming saves, and its newer changes are not brought here."
)
_UNKNOWN_OUTCOME: Final = (
    "whether this database has taken over is unknown.\n"
    "Repeat the command with --take-over when it and the stores answer."
)


class ProductionCheck:
    """Judges the primary at ``dsn`` while `up` waits for its protection.

    With ``take_over``, the person has decided already. With ``stays``, `up` is a boot: it only warns, and keeps its
    servers running for a later decision. After `look`, ``finds_successor`` says that the primary is a recovered server
    that is about to succeed a production.
    """

    def __init__(self, home: Home, dsn: str, dialogue: UpDialogue, *, take_over: bool, stays: bool) -> None:
        self.finds_successor = False
        self._home = home
        self._primary = PrimaryAddress(dsn, primary_of(home.settings).slot)
        self._dialogue = dialogue
        self._reports = dialogue.reports
        self._take_over = take_over
        self._stays = stays
        self._is_decided = False
        self._has_warned = False
        self._is_late = False
        self._has_named_restart = False
        self._has_named_system = False
        self._leader: LeaderStatus | None = None  # according to the last judgement
        self._chosen_by: Judgement | None = None  # the judgement at the time of a person's choice

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        """Withdraw the person's choice if it is unused, as after an error or Ctrl-C."""
        if self._chosen_by is None:
            return
        judgement = await self._judge()
        if judgement is None and error is not None:  # the stores are away; a later boot must not use the choice
            judgement = self._chosen_by
            self._reports.warn(_UNKNOWN_OUTCOME)
        if judgement is not None:
            with suppress(ThreefoldError):
                await withdraw_choice(self._primary, judgement)

    async def look(self) -> None:
        """Judge the primary once, and get a decision if it needs one. Raises Refused if that is against it."""
        judgement = None if self._is_decided else await self._judge()
        if judgement is None:
            return
        self.finds_successor = judgement.standing.role is ProductionRole.CANDIDATE and judgement.leader is not None
        await self._check_system(judgement, refuses=self._take_over)
        if is_chosen(judgement.server, judgement.chain):
            return
        if self._take_over:
            await self._choose(judgement)
        elif judgement.standing.needs_person:
            await self._ask(judgement)

    async def during(self, start: Coroutine[Any, Any, object]) -> None:
        """Wait for the ``start`` of the protection, during which the DRaaS server may find production alive."""
        starting = asyncio.create_task(start)
        looking = asyncio.create_task(self._until_decided())
        try:
            await asyncio.wait({starting, looking}, return_when=asyncio.FIRST_COMPLETED)
            if looking.done():
                await looking
            await starting
        finally:
            await cancel_and_wait(starting, looking)

    def note_wait(self, text: str) -> None:
        """Say that `up` still waits for the protection, unless the person knows that it will not begin."""
        if not self._has_warned:
            self._reports.note(text)
            self._is_late = True

    async def _until_decided(self) -> None:
        """Judge the primary regularly, until a decision about it is made."""
        while not self._is_decided:
            await SystemClock().sleep(_POLL_S)
            await self.look()
            if self._is_late and not self._has_named_restart:
                self._name_restart()

    async def _check_system(self, judgement: Judgement, *, refuses: bool) -> None:
        """Refuse a take-over by another database system than the log's, or say once that `up` waits because of that."""
        if not refuses and (self._has_named_system or not self._is_late):
            return
        if error := await other_system_error(judgement, self._home.settings):
            if refuses:
                raise Refused(f"cannot take over: {error.message}", hint=error.hint)
            self._reports.warn(f"{error.message}\nhint: {error.hint}")
            self._has_named_system = True

    def _name_restart(self) -> None:
        """Warn if the leader has started before a change of [system]: with the old dsn, it never finds this primary."""
        for finding in reported(self._leader.checks) if self._leader else ():
            if finding.id == "settings-outdated/protect" and "[system]" in finding.names:
                self._reports.warn(Remedy(finding.plain.text, "\nhint: ", finding.remedy))
                self._has_named_restart = True

    async def _judge(self) -> Judgement | None:
        """Return the primary's standing, or None if that is unknown. The DRaaS server judges it in any case."""
        judgement = await judge_server(self._home.settings, self._primary)
        if judgement is not None and judgement.obstacle is None:
            self._leader = judgement.leader
        return judgement

    async def _choose(self, judgement: Judgement) -> None:
        """Let the primary take over, unless it is production beyond doubt. Raises Refused without the stores."""
        if judgement.standing.needs_person:
            refuse_take_over_if_retired(self._home.settings)
        if obstacle := judgement.obstacle:
            hint = f"{obstacle.hint}\nthen restart Threefold here, and repeat this command"
            raise Refused(f"cannot take over: {obstacle.message}", hint=hint)
        if judgement.is_led and not judgement.standing.needs_person:
            self._reports.note("this database is production already")
            if judgement.leader and (fork := await decide_open_fork(self._home.settings, judgement.leader)):
                self._reports.note(f"recoveries no longer ask whether the copy on {fork.host} is meant")
        else:
            self._reports.note("making this database production")
            self._chosen_by = judgement
            await choose_as_production(self._primary, judgement)
        self._is_decided = True

    async def _ask(self, judgement: Judgement) -> None:
        """Let the person decide about a copy or a replaced primary. Raises Refused unless it is to take over."""
        settings, is_other_system = self._home.settings, judgement.is_other_system
        if judgement.standing.role is ProductionRole.REPLACED:
            with suppress(OSError):  # `up` may end before a DRaaS server has done this
                remember_replacement(judgement, settings)
        reason = standing_reason(judgement.standing, judgement.leader, settings, is_other_system=is_other_system)
        if self._stays:
            self._reports.warn(Remedy.of_steps(reason.text, reason.remedy))
            self._is_decided = self._has_warned = True
            return
        hint = self._rehearsal_hint() if judgement.is_rehearsal else reason.remedy
        rehearsal = "\nAs a rehearsal, it is complete: leave it." if judgement.is_rehearsal else ""
        if not await self._dialogue.confirms_take_over(f"{reason.text}.\n{_CONSEQUENCE}{rehearsal}"):
            raise Refused(f"{reason.text}; production is unchanged", hint=hint)
        judgement = await self._judge() or judgement
        await self._check_system(judgement, refuses=True)
        await self._choose(judgement)

    def _rehearsal_hint(self) -> str:
        """Name the ways on for a recovered database whose production has lived since the recovery."""
        config = shlex.quote(str(self._home.config))
        return (
            "as a rehearsal, this is complete: look at the data, then stop this PostgreSQL\n"
            f"for a rehearsal with a report: threefold drill run --config {config}\n"
            "if production is lost by now, recover again, to get its last changes\n"
            "to replace production by this database: repeat the command with --take-over"
        )
