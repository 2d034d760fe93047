"""Says how long to wait before a server that keeps ending is started again. Pure.

`threefold up`, the systemd units and the DRaaS server (for its systems and its agent) use these times. The limit is
low, because commits may be waiting for the server.
"""

from __future__ import annotations

from typing import Final

MAX_DELAY_S: Final = 15.0
STABLE_S: Final = 120.0  # after a run of this length, the next end counts as the first again


def restart_delay_s(attempt: int) -> float:
    """Return the seconds to wait before the nth start in a row, counted from 1: 1, 2, 4, 8, and then always 15."""
    return float(min(2 ** min(attempt - 1, 10), MAX_DELAY_S))
