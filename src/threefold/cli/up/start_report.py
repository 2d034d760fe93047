"""The measured state in the report of `threefold up`, for both kinds of primary."""

from __future__ import annotations

from typing import Final

from rich.console import RenderableType

from threefold.cli.shared.output import Output
from threefold.cli.status import summary, view
from threefold.health.status.collector import read_status
from threefold.health.status.system_status import SystemStatus
from threefold.kernel.clock import SystemClock
from threefold.settings.components import open_unchecked
from threefold.settings.home import Home

_SETTLE_S: Final = 20.0  # the DRaaS server reports a changed setting within seconds
_DEGRADED_MEASUREMENTS: Final = 3
_POLL_S: Final = 0.5


async def measure(home: Home, *, settle: bool) -> SystemStatus:
    """Measure the state. With ``settle``, repeat that while it may only show that the servers have just started."""
    clock = SystemClock()
    deadline = clock.monotonic() + _SETTLE_S
    protected = 0
    while True:
        async with open_unchecked(home.settings) as parts:
            status = await read_status(parts, used_s=0)
        assessment, of_database = status.protection.assessment, status.protection.database
        if of_database and of_database.protected and all(each.is_settled for each in status.protection.files):
            protected += 1  # also if degraded, as by a store that is a moment late, or by a gap in the files
        is_settled = protected >= _DEGRADED_MEASUREMENTS or (assessment.protected and not assessment.reasons)
        if not settle or is_settled or clock.monotonic() > deadline:
            return status
        await clock.sleep(_POLL_S)


def state_lines(status: SystemStatus, output: Output) -> list[RenderableType]:
    """Return what `threefold status` would print. The list of things to do names a missing drill."""
    if output.verbose:
        return [*view.protection_lines(status.protection, None), *view.other_lines(status), ""]
    return [*summary.protection_lines(status.protection), *summary.other_lines(status, with_routine=False)]
