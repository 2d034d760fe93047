"""Runs one history of files from its steps to the faults."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

from tests.system.differential.files.administrator import STATUS_LAG_S, Administrator, Report
from tests.system.differential.files.history import History, Kind
from tests.system.differential.files.oracle import Fault, Mark, Wrongness, judge
from tests.system.differential.files.site import FilesSite, files_site
from tests.system.differential.postgres import Wrong

_RECOVER_EVERY = 6  # `recover` also writes the database, so it takes longer than `files restore`
_MAX_SHOWN = 3  # of the faults of one recovery


@dataclass
class Outcome:
    """The faults of a history, and what was done: ``log`` in words, and ``counts`` in numbers."""

    log: list[str]
    faults: list[Fault] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        lines = list(self.log)
        for (mark, command), group in groupby(self.faults, lambda each: each[:2]):
            faults = list(group)
            lines.append(f"WRONG: {mark}: {command}: {len(faults)} faults")
            lines += [f"    {each.path}: {each.detail}; {each.wrongness}" for each in faults[:_MAX_SHOWN]]
        return "\n".join(lines)


async def run(
    history: History,
    program: Path | None = None,
    *,
    keep: bool = False,
    report: Report = lambda _: None,
    status_lag_s: float = STATUS_LAG_S,
) -> Outcome:
    """Play a history, lose the site, and recover each moment. ``program``: the `threefold` of another build."""
    outcome = Outcome([str(history)])

    def log(text: str) -> None:
        outcome.log.append(text)
        report(text)

    try:
        async with files_site(history, program, keep=keep) as site:
            log(f"in {site.home}")
            await _play(history, site, Administrator(site, log, status_lag_s), outcome)
    except Exception as error:
        error.add_note(str(outcome))
        raise
    return outcome


async def _play(history: History, site: FilesSite, administrator: Administrator, outcome: Outcome) -> None:
    await administrator.mark("the start")
    for number, step in enumerate(history.steps):
        if step.kind is Kind.EXPIRE:
            await check(site, administrator.marks, outcome)
            administrator.marks.clear()
        await administrator.perform(number, step)
        outcome.counts["steps"] += 1
    await administrator.lose_site()
    await check(site, administrator.marks, outcome)


async def check(site: FilesSite, marks: Sequence[Mark], outcome: Outcome) -> None:
    """Restore the files of each moment. Recover the last moment, and some others, with the database too."""
    for from_end, mark in reversed(list(enumerate(reversed(marks)))):
        outcome.counts["protected moments" if mark.protected else "other moments"] += 1
        for way in (site.restore, *[site.recover] * (from_end % _RECOVER_EVERY == 0)):
            outcome.counts["recoveries"] += 1
            try:
                outcome.faults += judge(mark, await way(mark.at))
            except Wrong as error:
                outcome.faults.append(Fault(mark.name, way.__name__, Wrongness.FAILED, "", str(error)))
