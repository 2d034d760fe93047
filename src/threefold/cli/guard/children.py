"""The guard's child processes: ``plan FILE`` prints the plan for changed settings, and ``record`` is the recorder."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process import log_format
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.guard.guard_wiring import plan_of
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.plan import GuardPlan
from threefold.protect.guard.watch import Order
from threefold.settings.sections.sections import load, load_tables


def print_plan(config: Path) -> None:
    try:
        os.write(1, plan_of(load(config), config).encode())
    except ThreefoldError as error:
        log_event("the guard keeps its settings", level="error", **error.for_log())


async def record() -> None:
    """Read the plan and then orders from stdin, until it ends."""
    from threefold.cli.shared.common import on_signal  # noqa: PLC0415
    from threefold.host.serving.guard_recorder import GuardRecorder  # noqa: PLC0415 - a slow import
    from threefold.kernel.parsing.json_records import load_record  # noqa: PLC0415

    lines, stop = asyncio.StreamReader(limit=2**24), on_signal()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    plan = GuardPlan.decode(await lines.readline())
    recorder = GuardRecorder(load_tables(Path(plan.config), plan.tables), SystemClock(), _tell)

    async def take_orders() -> None:
        while line := await lines.readline():
            recorder.set_order(load_record(Order, line))
        stop.set()

    orders = asyncio.create_task(take_orders())
    try:
        await recorder.run(stop)
    finally:
        await cancel_and_wait(orders)


def _tell(knowledge: Knowledge | None, ended: set[str]) -> None:
    with suppress(OSError):  # the guard has died, and the end of stdin follows
        os.write(1, json.dumps({"standing": knowledge and asdict(knowledge), "ended": sorted(ended)}).encode() + b"\n")


if __name__ == "__main__":
    log_format.configure(lazy=True)
    if sys.argv[1] == "plan":
        print_plan(Path(sys.argv[2]))
    else:
        asyncio.run(record())
        os._exit(0)  # the threads of a store's client may still wait for answers, and fail in a finalising interpreter
