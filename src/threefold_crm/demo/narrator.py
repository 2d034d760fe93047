"""What the demo reports: its picture while it runs, and its measurements and its verdict at the end.

The command line implements `Narrator`, and shows the report on a terminal, as lines, or as JSON. `DemoOutcome` says
whether every confirmed change was recovered.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import Any, Protocol

from threefold_crm.demo.judge import LedgerVerdict
from threefold_crm.demo.ledger import Ack


@dataclass(frozen=True, slots=True)
class Throughput:
    """The rate and latency of the writers during one period."""

    seconds: float
    changes: int
    p50_ms: float
    p99_ms: float
    longest_gap_ms: float  # between two consecutive acks of any writers

    @property
    def per_second(self) -> float:
        return self.changes / self.seconds if self.seconds else 0.0

    @classmethod
    def of(cls, acks: Sequence[Ack], seconds: float) -> Throughput:
        took = sorted(ack.ms for ack in acks)
        at = sorted(ack.at for ack in acks)
        gaps = [(later - earlier).total_seconds() * 1000 for earlier, later in pairwise(at)]
        return cls(seconds, len(acks), _rank(took, 50), _rank(took, 99), max(gaps, default=0.0))


@dataclass(slots=True)
class DemoOutcome:
    """The results of all acts. Each act adds its own."""

    postgresql: str = ""
    rows_loaded: int = 0
    database_bytes: int = 0
    snapshot: Mapping[str, Any] = field(default_factory=dict)
    healthy: Throughput | None = None
    one_store_stopped: Throughput | None = None
    filled_in_seconds: float = 0.0
    after_the_mistake: Throughput | None = None
    contacts_deleted: int = 0
    puts: Mapping[str, int] = field(default_factory=dict)
    stored_bytes: Mapping[str, int] = field(default_factory=dict)
    recovery: Mapping[str, Any] = field(default_factory=dict)
    writable_seconds: float = 0.0  # from the disaster to the first change in the recovered database
    latest: LedgerVerdict | None = None
    crm: Mapping[str, Any] = field(default_factory=dict)  # the URL of its pages, and a link to enrol a device
    crm_seconds: float = 0.0  # from the disaster to the first page
    before: Mapping[str, Any] = field(default_factory=dict)  # the second recovery
    before_verdict: LedgerVerdict | None = None
    contacts_back: int = 0

    @property
    def exact(self) -> bool:
        """Whether both recoveries match the ledger exactly, and all deleted contacts were recovered."""
        verdicts = (self.latest, self.before_verdict)
        exact = all(verdict is not None and verdict.exact for verdict in verdicts)
        return exact and self.contacts_back == self.contacts_deleted > 0

    def facts(self) -> dict[str, Any]:
        facts = asdict(self)
        for name in ("latest", "before_verdict"):
            if facts[name] is not None:  # include the first differences only: there may be thousands
                facts[name] |= {kind: facts[name][kind][:20] for kind in ("lost", "altered", "unexplained")}
        return {**facts, "exact": self.exact}


def _rank(ascending: Sequence[float], percent: int) -> float:
    """The nearest-rank percentile; 0 for an empty list."""
    return ascending[max(0, -(-len(ascending) * percent // 100) - 1)] if ascending else 0.0


@dataclass(frozen=True, slots=True)
class DemoPicture:
    """The current state, updated every half second."""

    acked: int = 0  # changes acknowledged so far
    per_second: Sequence[int] = ()  # the last values, the newest at the end
    p50_ms: float = 0.0
    p99_ms: float = 0.0  # over the last seconds
    processes: Mapping[str, str] = field(default_factory=dict)  # name → running, stopped, gone, ...
    missing: Mapping[str, int] = field(default_factory=dict)  # store → number of objects that it lacks


class Narrator(Protocol):
    def act(self, number: int, title: str, why: str) -> None:
        """Begin an act; ``why`` explains what it shows."""
        ...

    def say(self, text: str, **facts: Any) -> None:
        """Report an event; ``facts`` are for the JSON output."""
        ...

    def doing(self, text: str) -> None:
        """Report a step that takes a while."""
        ...

    def picture(self, picture: DemoPicture) -> None: ...
