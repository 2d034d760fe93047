"""Performs the steps of a history of files, and marks the moments that are recovered later."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from tests.support.waiting import Failed, Polls, outlast
from tests.system.differential.files.history import Agent, Kind, Step
from tests.system.differential.files.oracle import Mark, differing, is_within
from tests.system.differential.files.site import SET, FilesSite

Report = Callable[[str], None]

STATUS_LAG_S = 60.0  # `status` follows the agent's beacon; after this time, its answer counts as final
_CLOCK_ERROR_S = 0.2  # a recovery may take a change that follows its moment this closely
_SHORTLY_S = 62.0  # prune keeps the versions of the last minute before the oldest recovery point
_GAPS = {"root-missing", "link-out", "mass-change"}  # the reasons in `status` that last
_ACCEPT = re.compile(r'add "([^"]+)" to `accept`')
_FOLLOW = re.compile(r'add follow = \["([^"]+)"\]')


class Administrator:
    """Changes the folders and the settings of a site. ``marks``: the moments so far."""

    def __init__(self, site: FilesSite, report: Report = lambda _: None, status_lag_s: float = STATUS_LAG_S) -> None:
        self.marks: list[Mark] = []
        self._site, self._report, self._status_lag_s = site, report, status_lag_s
        self._status: dict[str, Any] = {}

    async def perform(self, number: int, step: Step) -> None:
        match step.kind:
            case Kind.ACCEPT:
                done = await self._follow_hints(_ACCEPT, self._site.accept)
            case Kind.FOLLOW:
                done = await self._follow_hints(_FOLLOW, self._site.follow)
            case Kind.PRUNE | Kind.EXPIRE:
                done = await self._prune(expire=step.kind is Kind.EXPIRE)
            case _:
                done = await self._change(number, step)
        self._report(f"step {number}: {step}{': ' * bool(done)}{done}")
        await self.mark(f"after step {number}")

    async def mark(self, name: str) -> None:
        """Commit, and record the moment. Another commit follows, so the moment is inside the log."""
        await self._site.commit()
        mark = await self._with_settled_status(self._now(name))
        if mark.protected:
            mark = await self._with_final_status(mark)
        await self._site.commit()
        await self._keep(mark)

    async def lose_site(self) -> None:
        """Lose the site directly after a last commit. Ordinary writes open no gap, so the last status still holds."""
        self._report(f"before the loss: {self._site.folders.change(Kind.WRITE)}")
        await self._site.commit()
        await self._site.lose()
        self.marks.append(replace(self._now("the end of the log"), at=""))

    async def _change(self, number: int, step: Step) -> str:
        if step.agent is Agent.RUNNING:
            return self._site.folders.change(step.kind)
        await self._site.stop_agent(cleanly=step.agent is Agent.STOPPED)
        self._status = await self._site.status()
        await self._keep(self._now(f"agent down, before step {number}"))
        done = self._site.folders.change(step.kind)
        await self._keep(self._now(f"agent down, after step {number}"))
        await self._site.start_agent()
        return done

    async def _follow_hints(self, hint: re.Pattern[str], setting: list[str]) -> str:
        """Add to a setting what `status` proposes, and restart the agent. `status` has one hint for each reason."""
        added: list[str] = []
        while new := [each for each in self._proposed(hint) if each not in setting]:
            setting += new
            added += new
            if any(each.startswith("missing:") for each in new):
                self._site.folders.absent.clear()
            await self._site.stop_agent()
            await self._site.start_agent()
            await self._site.commit()
            await self._with_settled_status(self._now(""))
        return ", ".join(added)

    def _proposed(self, hint: re.Pattern[str]) -> list[str]:
        return [found for reason in self._status["reasons"] for found in hint.findall(reason["hint"] or "")]

    async def _prune(self, *, expire: bool) -> str:
        """Prune twice: the first run writes a manifest and marks what it replaces, and the second deletes that."""
        if expire:
            await outlast(_SHORTLY_S)
            await self._site.commit()
            await self._site.result("snapshot")
            await outlast(2)  # `pitr` is one second
        for _ in range(2):
            await self._site.result("prune")
        return ""

    def _now(self, name: str) -> Mark:
        """Describe the present moment, with the last answer of `status`."""
        folders, at = self._site.folders, datetime.now(UTC).isoformat()
        return self._with_status(Mark(name, at, folders.tree(), protected=False, absent=dict(folders.absent)))

    def _with_status(self, mark: Mark) -> Mark:
        prefix = f"link:{SET}/"
        links = [each.removeprefix(prefix) for each in self._site.accept if each.startswith(prefix)]
        accepted = links if self._status.get("accepted") else []
        return replace(mark, protected=self._status.get("protection") == "protected", accepted=accepted)

    async def _with_settled_status(self, mark: Mark) -> Mark:
        """Wait until `status` says "protected" or names a gap. It has other reasons while the agent starts."""
        async for _ in Polls("settled status", output=lambda: str(self._status)):
            self._status = await self._site.status()
            reasons = {each["kind"] for each in self._status["reasons"]}
            if self._status["protection"] == "protected" or (reasons and reasons <= _GAPS):
                break
        return self._with_status(mark)

    async def _with_final_status(self, mark: Mark) -> Mark:
        """Give `status` time to withdraw its "protected" if the stores do not have the tree."""
        paths = differing(mark, (await self._site.restore(mark.at)).tree)
        with suppress(Failed):
            async for _ in Polls("final status", self._status_lag_s):
                if not mark.protected or all(is_within(path, mark.accepted) for path in paths):
                    break
                self._status = await self._site.status()
                mark = self._with_status(mark)
        return mark

    async def _keep(self, mark: Mark) -> None:
        reasons = ", ".join(each["kind"] for each in self._status["reasons"])
        self._report(f"  {mark.name}, {mark.at}: {'protected' if mark.protected else reasons}")
        self.marks.append(mark)
        await outlast(_CLOCK_ERROR_S - (datetime.now(UTC) - datetime.fromisoformat(mark.at)).total_seconds())
