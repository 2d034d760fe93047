"""What a primary's WAL senders show about the files agents. Pure.

An agent is a standby whose name begins with `threefold_files`. PostgreSQL counts a listed standby only while it streams
and after its first confirmation, and it counts connections, not names.

An agent that cannot write to the stores cannot say so in its beacon. It reports `CUT_OFF` as its replay position.
The guard connects under the same names, and reports `STAND_IN` there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.kernel.output.remedy import Command
from threefold.protect.primary.commit_rules import FILES_STANDBY, listed_standbys, our_ack_is_required

CUT_OFF: Final = 1  # this LSN precedes every record, so it releases no commit
STAND_IN: Final = 2


@dataclass(frozen=True, slots=True)
class WalSender:
    """A standby's connection to the primary, as a row of pg_stat_replication shows it.

    ``ours`` means that it streams from our replication slot. ``flushed`` is the LSN that it has confirmed.
    """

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
        """Return whether this is a connection of the guard, which confirms WAL without storing it."""
        return self.replayed == STAND_IN

    @property
    def name(self) -> str:
        """Return the standby's application_name in lower case, as it is compared with synchronous_standby_names."""
        return self.application_name.lower()

    @property
    def counts(self) -> bool:
        """Return whether this standby's confirmations can release commits, at least when another listed one fails."""
        return self.state == "streaming" and self.sync_state in {"sync", "quorum", "potential"}


@dataclass(frozen=True, slots=True)
class AgentLink:
    """The state of a files agent's connection to the primary.

    ``awaited`` means that synchronous_standby_names lets no commit return without the agent. ``lag_s`` says for how
    long it has not confirmed WAL that the DRaaS server has confirmed. ``cut_off`` means that it cannot write to the
    stores, so its beacon is outdated.
    """

    name: str
    confirms: bool
    awaited: bool
    lag_s: float = 0.0
    cut_off: bool = False


def agent_links(standby_names: str, senders: Sequence[WalSender], lags_s: Mapping[str, float]) -> tuple[AgentLink, ...]:
    """Describe each files agent among the primary's WAL senders: whether it confirms, and commits wait for it.

    ``standby_names`` is the value of synchronous_standby_names. No agent counts as awaited while two connections share
    a listed name.
    """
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


def agent_command(name: str) -> Command:
    """Return the command that starts the files agent with the standby name ``name``, for hints."""
    return Command("files run") if name == FILES_STANDBY else Command("files run", "--standby", name)


class AgentLags:
    """Measures `AgentLink.lag_s` from successive answers of the primary. Times are monotonic."""

    def __init__(self) -> None:
        self._behind: dict[str, tuple[int, float]] = {}  # by agent: a position that it lacks, and since when

    def observe(self, senders: Sequence[WalSender], now: float) -> dict[str, float]:
        """Take in the primary's WAL senders, and return for how many seconds each lagging files agent is behind."""
        flushed = {each.name: each.flushed for each in senders if each.flushed is not None}
        ours = max((each.flushed or 0 for each in senders if each.ours), default=0)
        lacking = {name: mark for name, mark in self._behind.items() if flushed.get(name, mark[0]) < mark[0]}
        self._behind = {
            name: lacking.get(name, (ours, now))
            for name, position in flushed.items()
            if name.startswith(FILES_STANDBY) and position < ours
        }
        return {name: round(now - since, 1) for name, (_, since) in self._behind.items()}


class AwaitedPositions:
    """Follows, for each files agent, a position that it has confirmed, and after which each commit has waited for it.

    ``confirmed`` has these positions, also of an agent that has left. A recovery concludes from them that a later
    commit has never returned.
    """

    def __init__(self) -> None:
        self.confirmed: dict[str, int] = {}
        self._awaited_from: dict[str, int] = {}  # by agent: the end of the WAL when the wait was first seen

    def observe(self, awaited: Collection[str], senders: Sequence[WalSender], wal_end: int) -> None:
        """Take in one answer of the primary. ``awaited`` names the standbys without which no commit returns."""
        since = {name: self._awaited_from.get(name, wal_end) for name in awaited if name.startswith(FILES_STANDBY)}
        flushed = self.confirmed | {each.name: each.flushed for each in senders if each.flushed is not None}
        self.confirmed = {name: at for name, at in flushed.items() if name in since and at >= since[name]}
        self._awaited_from = since
