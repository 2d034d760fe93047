"""Delays the restart of a service that keeps failing. The units run this module as ``ExecStopPost``.

The first failure has no delay, because commits may wait for the restart. systemd's own ``RestartSteps`` needs
version 254, which Debian 12 and RHEL 9 do not have.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.process.restart_policy import STABLE_S, restart_delay_s


async def back_off(state: Path, clock: Clock) -> None:
    """Wait before the next start, the longer the more often the service has just failed.

    The file ``state`` has the number of the last delay and its end. systemd deletes it at a reboot, and when the
    service is stopped.
    """
    attempt = 0
    with suppress(OSError, ValueError):
        last_attempt, restarted = map(float, state.read_text().split())  # noqa: ASYNC240 - the only task
        if clock.monotonic() - restarted < STABLE_S:
            attempt = int(last_attempt) + 1
    delay = restart_delay_s(attempt) if attempt else 0.0
    with suppress(OSError):
        state.write_text(f"{attempt} {clock.monotonic() + delay}")  # noqa: ASYNC240
    await clock.sleep(delay)


if __name__ == "__main__" and os.environ.get("SERVICE_RESULT") != "success":
    asyncio.run(back_off(Path(os.environ["RUNTIME_DIRECTORY"], "backoff"), SystemClock()))
