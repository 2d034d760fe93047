"""Delays the restart of a service that keeps failing. The units run this module as ``ExecStopPost``.

The first failure has no delay, because commits may wait for the restart. systemd's own ``RestartSteps`` needs
version 254, which Debian 12 and RHEL 9 do not have.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock, SystemClock

_MAX_DELAY_S: Final = 15.0
_STABLE_S: Final = 120.0  # after a run of this length, a failure counts as the first


async def back_off(state: Path, clock: Clock) -> None:
    """``state`` has the last delay and its end. systemd deletes it at a reboot, and when the service is stopped."""
    delay = 0.0
    with suppress(OSError, ValueError):
        last_delay, restarted = map(float, state.read_text().split())  # noqa: ASYNC240 - the only task
        if clock.monotonic() - restarted < _STABLE_S:
            delay = min(max(2 * last_delay, 1.0), _MAX_DELAY_S)
    with suppress(OSError):
        state.write_text(f"{delay} {clock.monotonic() + delay}")  # noqa: ASYNC240
    await clock.sleep(delay)


if __name__ == "__main__" and os.environ.get("SERVICE_RESULT") != "success":
    asyncio.run(back_off(Path(os.environ["RUNTIME_DIRECTORY"], "backoff"), SystemClock()))
