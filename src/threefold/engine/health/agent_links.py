"""What a primary's WAL senders show about the files agents. Pure.

An agent is a standby whose name begins with `threefold_files`. PostgreSQL counts a listed standby only while it streams
and after its first confirmation, and it counts connections, not names.

An agent that cannot write to the stores cannot say so in its beacon. It reports `CUT_OFF` as its replay position.
The guard connects under the same names, and reports `STAND_IN` there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.engine.health.commit_rules import FILES_STANDBY, listed_standbys, our_ack_is_required

CUT_OFF: Final = 1  # before every record, so it releases no commit
STAND_IN: Final = 2


@dataclass(frozen=True, slots=True)
class WalSender:
    """A row of pg_stat_replication. ``ours``: it streams from our replication slot. ``flushed``: what it confirmed."""

    application_name: str
    state: str
    sync_state: str
    ours: bool
    flushed: int | None = None
    replayed: int | None = None
    written: int | None = None
    pid: int = 0

    @property
    def stands_in(self) -> bool:
        """Whether this is a connection of the guard, which confirms WAL without storing it."""
        return self.replayed == STAND_IN

    @property
    def name(self) -> str:
        return self.application_name.lower()

    @property
    def counts(self) -> bool:
        """Whether its confirmations can release commits, at least when another listed standby fails."""
        return self.state == "streaming" and self.sync_state in {"sync", "quorum", "potential"}


@dataclass(frozen=True, slots=True)
class AgentLink:
    """A connected agent.

    ``awaited``: synchronous_standby_names lets no commit return without it. ``lag_s``: for how long it has not
    confirmed WAL that the DRaaS server has confirmed. ``cut_off``: from the stores, so its beacon is outdated.
    """

    name: str
    confirms: bool
    awaited: bool
    lag_s: float = 0.0
    cut_off: bool = False


def agent_links(standby_names: str, senders: Sequence[WalSender], lags_s: Mapping[str, float]) -> tuple[AgentLink, ...]:
    counted = Counter(each.name for each in senders if each.counts)
    distinct = all(counted[name] <= 1 for name in listed_standbys(standby_names))
    agents = [each for each in senders if each.name.startswith(FILES_STANDBY)]
    return tuple(
        AgentLink(
            name,
            any(each.name == name and each.state == "streaming" and each.flushed is not None for each in agents),
            distinct and our_ack_is_required(standby_names, name),
            lags_s.get(name, 0.0),
            any(each.name == name and each.replayed == CUT_OFF for each in agents),
        )
        for name in sorted({each.name for each in agents})
    )


def agent_command(name: str) -> str:
    return "threefold files run" + ("" if name == FILES_STANDBY else f" --standby {name}")


class AgentLags:
    """Measures `AgentLink.lag_s` from successive answers of the primary. Times are monotonic."""

    def __init__(self) -> None:
        self._behind: dict[str, tuple[int, float]] = {}  # by agent: a position that it lacks, and since when

    def observe(self, senders: Sequence[WalSender], now: float) -> dict[str, float]:
        flushed = {each.name: each.flushed for each in senders if each.flushed is not None}
        ours = max((each.flushed or 0 for each in senders if each.ours), default=0)
        lacking = {name: mark for name, mark in self._behind.items() if flushed.get(name, mark[0]) < mark[0]}
        self._behind = {
            name: lacking.get(name, (ours, now))
            for name, position in flushed.items()
            if name.startswith(FILES_STANDBY) and position < ours
        }
        return {name: round(now - since, 1) for name, (_, since) in self._behind.items()}
