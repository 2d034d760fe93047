"""How a recovery checks the original server: by a connection to it, and by the leader's beacons in the stores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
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
    reason: str = ""  # why the leader did not stream
    confirmed: Lsn | None = None  # the log must reach this position to have the commits confirmed until ``at``
    wal_end: tuple[datetime, Lsn] | None = None  # a time by the primary's clock, and where its WAL ended then
    # An idle leader wrote this beacon while this process waited for it. The next one can take minutes.
    awaited: bool = False
    confirms_early: bool = False  # commits do not wait for the stores, as with durability async
    commits_wait: bool = False  # the primary is known to let every commit wait for the stores
    may_spool: bool = False  # without two stores, the leader confirms commits from its own disk
    follows_source: bool = False  # the primary is the copy of a managed database, whose commits never wait
    waits_for_line: bool = False  # the primary streams, but the log is behind it
    files_confirmed: Mapping[str, int] = field(default_factory=dict)  # see `AwaitedPositions`

    @property
    def receives(self) -> bool:
        """Return whether the leader receives the primary's WAL, which shows that the primary lives."""
        return self.streaming or self.waits_for_line


@dataclass(frozen=True, slots=True)
class ProtectedServer:
    """The two queries by which a recovery learns whether the original server still works. Both take only seconds.

    ``last_report`` reads the leader's newest beacon. ``answering`` returns the address at which the server answers, or
    "" if it does not.
    """

    last_report: Callable[[], Awaitable[LeaderReport | None]]
    answering: Callable[[], Awaitable[str]]
