"""What the list, the schedule and the chain need to know of a report. Pure.

The stores keep a summary beside each report, so that the monitoring reads a few hundred bytes and not the report.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from threefold.kernel.errors import Damaged
from threefold.kernel.parsing.json_records import dump_record, from_json
from threefold.recover.estimate.estimate import DEFAULT_RATES, Rates, rates_from

_NAME: Final = re.compile(r"([0-9]{4,9})-([0-9]{8}T[0-9]{6}Z[A-Za-z0-9_-]*)")


@dataclass(frozen=True, slots=True)
class ChainLink:
    """Names an earlier report. ``sha256``: of its file SHA256SUMS."""

    name: str
    sha256: str


@dataclass(frozen=True, slots=True)
class ReportSummary:
    """The main facts of one drill report, and its place in the chain of reports.

    ``previous`` is empty for the first report, and has several links after a fork. ``key`` is the signing key's
    fingerprint. ``rates`` serve the estimates after this drill; they are the defaults if an earlier build wrote the
    report or its summary.
    """

    name: str
    sha256: str
    previous: tuple[ChainLink, ...]
    key: str
    outcome: str
    began_at: str
    plan: str
    machine: str
    next_due: str
    recovery_seconds: float | None
    lost_seconds: float | None
    deviations: int
    failure: str
    rates: Rates = DEFAULT_RATES

    @property
    def number(self) -> int:
        return number_of(self.name) or 0

    @property
    def began(self) -> datetime:
        return datetime.fromisoformat(self.began_at)

    @classmethod
    def of_report(cls, record: Mapping[str, Any], sha256: str) -> ReportSummary:
        """Build the summary from the contents of report.json. Raises KeyError or TypeError if they are invalid."""
        drill = record["drill"]
        failure, point = drill["failure"], drill["recovery_point"]
        return cls(
            name=record["name"],
            sha256=sha256,
            previous=tuple(ChainLink(each["name"], each["sha256"]) for each in record["previous"]),
            key=record["keys"][-1]["fingerprint"],
            outcome=drill["outcome"],
            began_at=drill["began_at"],
            plan=drill["scope"]["plan"],
            machine=drill["scope"]["machine"],
            next_due=drill["scope"]["next_due"],
            recovery_seconds=drill["recovery_seconds"],
            lost_seconds=point["lost_seconds"] if point else None,
            deviations=len(drill["deviations"]),
            failure=f"{failure['step']}: {failure['reason'][:300]}" if failure else "",
            rates=rates_from((drill.get("timing") or {}).get("next_rates")),
        )

    def encode(self) -> bytes:
        return dump_record(self)

    @classmethod
    def decode(cls, body: bytes) -> ReportSummary:
        """Ignores the fields of later versions. Raises Damaged."""
        try:
            record = json.loads(body)
            return from_json(cls, record, rates=rates_from(record.get("rates")))
        except (ValueError, AttributeError):
            raise Damaged("the summary of a drill report is invalid") from None


def report_name(number: int, drill_id: str) -> str:
    return f"{number:04}-{drill_id}"


def number_of(name: str) -> int | None:
    """Return the number in a drill report's name, or None if ``name`` is not the name of a report."""
    match = _NAME.fullmatch(name)
    return int(match[1]) if match else None


def drill_id_of(name: str) -> str:
    """Ids sort by the time of the drill's start."""
    return name.partition("-")[2]


def in_order(summaries: Iterable[ReportSummary]) -> list[ReportSummary]:
    return sorted(summaries, key=lambda each: (each.number, each.name))


def chain_ends(summaries: Iterable[ReportSummary]) -> list[ReportSummary]:
    """The reports that no other one names. More than one means that the chain has forked."""
    ordered = in_order(summaries)
    named = {link.name for each in ordered for link in each.previous}
    return [each for each in ordered if each.name not in named]
