"""What the demo of an incident measures, and which of its promises were broken. Pure.

Times are seconds since the disaster, except the durations of the outreach and of the rebuild.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from threefold_crm.demo.customers import QuestionsVerdict


@dataclass(frozen=True, slots=True)
class Waits:
    """How long customers waited for the confirmation of a question."""

    count: int = 0
    median_ms: float = 0.0
    longest_ms: float = 0.0

    @classmethod
    def of(cls, seconds: Collection[float]) -> Waits:
        ordered = sorted(seconds)
        return cls(len(ordered), ordered[len(ordered) // 2] * 1000, ordered[-1] * 1000) if ordered else cls()


@dataclass(frozen=True, slots=True)
class OutreachVerdict:
    """What the mail server received, against the CRM's contacts. The tuples list addresses."""

    waves: Mapping[int, int]
    in_order: bool
    opted_out: int
    missed: tuple[str, ...]
    repeated: tuple[str, ...]
    unwanted: tuple[str, ...]

    @property
    def told(self) -> int:
        return sum(self.waves.values())

    @property
    def exact(self) -> bool:
        return self.told > 0 and self.in_order and not (self.missed or self.repeated or self.unwanted)


def judge_outreach(
    received: Sequence[str], waves: Mapping[str, int], willing: set[str], opted_out: set[str]
) -> OutreachVerdict:
    """Judge whether the outreach reached each willing customer once, wave by wave, and no other address.

    ``received`` holds the recipients in the order of arrival, and ``waves`` the wave of each address.
    """
    order = [waves.get(address, 0) for address in received]
    return OutreachVerdict(
        waves=dict(sorted(Counter(order).items())),
        in_order=all(one <= later for one, later in pairwise(order)),
        opted_out=len(opted_out),
        missed=tuple(sorted(willing - opted_out - set(received))),
        repeated=tuple(address for address, count in Counter(received).items() if count > 1),
        unwanted=tuple(address for address in received if address in opted_out or address not in willing),
    )


@dataclass(slots=True)
class IncidentOutcome:
    """What the incident demo has observed, from which it is judged.

    ``calls`` names the centre that answered before, during and after the incident. ``waits`` covers the times before
    the disaster, until the second site accepts writes, and afterwards. ``review`` is the answer of ``GET
    /api/v1/incidents/{id}/review``.
    """

    telephone: str = ""
    drill: dict[str, Any] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)
    calls: dict[str, str | None] = field(default_factory=dict)
    waits: dict[str, Waits] = field(default_factory=dict)
    views: int = 0
    failed_views: int = 0
    first_failed_view: str = ""  # its time and its answer
    outreach: OutreachVerdict | None = None
    timeline: list[str] = field(default_factory=list)
    review: dict[str, Any] = field(default_factory=dict)
    verdict: QuestionsVerdict | None = None

    def faults(self) -> Iterator[str]:
        if self.verdict is None or not self.verdict.exact:
            yield "confirmed questions are lost, duplicated or out of order"
        if self.failed_views:
            yield f"customers could not see their issues, first {self.first_failed_view}"
        if list(self.calls.values()) != ["main", "second", "main"]:
            yield "calls did not move to the second centre and back"
        if self.outreach is None or not self.outreach.exact:
            yield "the messages to customers were missing, repeated, unwanted or out of order"
