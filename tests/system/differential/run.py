"""Runs one history from its seed to the verdict."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

from tests.support.invariant import InvariantViolation
from tests.support.postgres.cluster import binaries
from tests.system.differential.administrator import Administrator
from tests.system.differential.generator import generate
from tests.system.differential.postgres import Wrong
from tests.system.differential.site import Site, site
from tests.system.differential.trials import Trials

Report = Callable[[str], None]


async def run(
    seed: int,
    major: int,
    *,
    program: Path | None = None,
    only: Collection[int] = (),
    keep: bool = False,
    report: Report = lambda _: None,
) -> Counter[str]:
    """Returns what was done. Raises InvariantViolation with every wrong result. ``only``: the trials to run."""
    history, problems = generate(seed), []
    repeat = f"make histories SEED={seed} MAJOR={major}" + (f" PROGRAM={program}" if program else "")
    try:
        async with site(history, binaries(major).bin_dir, program, keep=keep) as here:
            report(f"in {here.home}")
            counts = await _run(here, only, problems, report)
    except Wrong as error:
        problems.append(str(error))
    except Exception as error:
        if not problems:
            error.add_note(f"{history}\nto repeat: {repeat}")
            raise
        problems.append(f"then: {error!r}")
    if problems:
        raise InvariantViolation("\n".join([f"PostgreSQL {major}, {history}", *problems, f"to repeat: {repeat}"]))
    return counts


async def _run(here: Site, only: Collection[int], problems: list[str], report: Report) -> Counter[str]:
    administrator = Administrator(here)
    for number, step in enumerate(here.history.steps):
        report(f"step {number}: {step}")
        await administrator.perform(number, step)
    last_xid = await here.primary.value("txid_snapshot_xmax(txid_current_snapshot())")
    await here.disaster()
    trials = Trials(here, administrator.marks, last_xid)
    for number, trial in enumerate(here.history.trials):
        if number in only or not only:
            report(f"trial {number}: {trial}")
            trials.counts["recoveries"] += 1
            for problem in await trials.problems(number, trial):
                problems.append(f"WRONG: trial {number}: {trial}\n{textwrap.indent(problem, '    ')}")
                report(problems[-1])
    trials.counts["incremental snapshots"] = sum(mark.incremental for mark in administrator.marks.values())
    return trials.counts
