"""The action that runs a drill. After Ctrl-C, the command cleans up and writes the report of a failed drill."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from threefold.features.console.actions.action import ConsoleAction, Fields, Preview
from threefold.features.console.console_visit import Visit
from threefold.features.console.jobs.job_record import ConsoleJob
from threefold.features.cost.price_table import prices_of
from threefold.features.drill.drill_result import DrillCheck
from threefold.features.drill.drill_runner import DrillRunner
from threefold.features.drill.drill_wiring import drill_setup, plan_named
from threefold.features.drill.result_words import needs
from threefold.features.drill.workspace import Workspace, already_running
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.output.words import duration
from threefold.recover.folder.running_mark import is_present, system_id
from threefold.settings.sections.drill_section import DEFAULT_PLAN


async def _prepare(visit: Visit, fields: Fields) -> Preview:
    settings = visit.system.settings
    plan = plan_named(settings, fields.get("plan") or DEFAULT_PLAN)
    is_default = plan.name == DEFAULT_PLAN
    async with visit.system.parts() as parts:
        setup, system = await asyncio.to_thread(drill_setup, parts, plan, prices_of(settings)), system_id(parts)
        drill = DrillRunner(setup, NoProgress(), lambda _: None)
        result, refusal = await asyncio.gather(drill.estimate(), drill.refusal())
    estimate, folder = result.estimate, setup.workspace.path.parent
    assert estimate is not None  # noqa: S101 - `estimate` raises otherwise
    return Preview(
        "Run a drill" if is_default else f"Run the drill {plan.name}",
        "Run the drill",
        ["drill", "run", *[f"--plan={plan.name}"] * (not is_default)],
        happens=[
            f"recover the newest state from the stores into an isolated copy in `{folder}`",
            "check the data, and let the application log in, read and write",
            "delete the copy, and write a signed report",
        ],
        takes=f"About {duration(estimate.seconds or 0)}.",
        loses="Nothing. The drill does not connect to production, and stops when a real disaster begins.",
        refusal=already_running() if is_present("drill", system) else refusal,
        facts={"needs": needs(estimate), "basis": estimate.basis, "work_dir": str(folder), "system": system},
    )


def _clean_up(job: ConsoleJob) -> None:
    """Remove the copy of a command that was killed. Its record stays: the next drill writes the report from it."""
    workspace = Workspace(Path(job.facts["work_dir"]), job.facts["system"])
    if not workspace.path.exists():
        return
    checks: tuple[DrillCheck, ...] = ()
    with suppress(Refused):  # another drill has the folder, and has cleaned it
        workspace.claim()
        checks = workspace.clean(keep_record=True)
        workspace.release()
    if left := next((each for each in checks if not each.passed), None):
        raise Refused(left.detail)


ACTIONS = [ConsoleAction("drill", "/drills", _prepare, clean_up=_clean_up)]
