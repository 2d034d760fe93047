"""How a recovery checks the original server: by a connection to it, and by the leader's beacons in the stores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.kernel.lsn import Lsn

FRESH: Final = timedelta(seconds=10)  # a leader reports every two seconds


@dataclass(frozen=True, slots=True)
class LeaderReport:
    """The leader's newest beacon. ``number`` grows with each one; ``at`` is by the leader's clock."""

    number: tuple[int, int]
    at: datetime
    streaming: bool
    stopped: bool = False
    reason: str = ""  # why it did not stream
    settled: Lsn | None = None
    wal_end: tuple[datetime, Lsn] | None = None  # at this time by the primary's clock, its WAL ended here
    awaited: bool = False  # an idle leader wrote it while this process waited; the next one can take minutes


@dataclass(frozen=True, slots=True)
class ProtectedServer:
    """Two queries that return within seconds. ``answering``: the address at which the server answers; "": none."""

    last_report: Callable[[], Awaitable[LeaderReport | None]]
    answering: Callable[[], Awaitable[str]]
