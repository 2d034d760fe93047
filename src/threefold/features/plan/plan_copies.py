"""The copies of the CRM's export in the stores: their names, which are kept, and which is shown. Pure.

    current-{number}-{date}    the export, after each change
    plan-{number}-{date}       its plan alone, once for each approval

**A damaged database cannot remove the approved plan.** Changes only add to the first series. An emptied database, or
one from an earlier time, has no newer approval, so it adds nothing to the second. Both series keep the first and the
last copy of several days, so a flood of changes or approvals replaces only copies of the same day.

**An outdated server cannot replace a newer copy.** A copy has the WAL position at which the server was after the read.
A standby must have passed that position before its own read. A former primary is on a lower timeline.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, Final

from threefold.kernel.errors import Damaged
from threefold.kernel.parsing.json_records import NotStored, dump_record, load_record

Json = Mapping[str, Any]

CURRENT: Final = "current"
APPROVED: Final = "plan"  # sorts last: the retention lock of the last name is renewed
KEPT_NEWEST: Final = 5
KEPT_DAYS: Final = 7
_NAME: Final = re.compile(rf"({CURRENT}|{APPROVED})-(\d{{10}})-(\d{{8}})")
_NEVER: Final = datetime.min.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class ServerPosition:
    """Where a database server is in its WAL. ``system``: PostgreSQL's system identifier."""

    system: int
    timeline: int
    lsn: int
    primary: bool


@dataclass(frozen=True, slots=True)
class PlanCopy:
    name: NotStored[str]
    saved_at: datetime
    position: ServerPosition
    export: Json

    @property
    def plan(self) -> Json:
        plan: Json = self.export["plan"]
        return plan

    def encode(self) -> bytes:
        return dump_record(self)

    @classmethod
    def decode(cls, name: str, body: bytes) -> PlanCopy:
        """Fields of later versions are ignored. Raises Damaged."""
        try:
            return load_record(cls, body, name=name)
        except ValueError:
            raise Damaged(f"the copy {name} is invalid", hint="a later version may have written it") from None


def series(names: Iterable[str], which: str) -> list[str]:
    """The names of `CURRENT` or `APPROVED` copies, the oldest first."""
    return sorted(name for name in names if (match := _NAME.fullmatch(name)) and match[1] == which)


def next_name(names: Iterable[str], which: str, now: datetime) -> str:
    last = max((int(name.split("-")[1]) for name in series(names, which)), default=0)
    return f"{which}-{last + 1:010d}-{now:%Y%m%d}"


def surplus(names: Iterable[str], which: str) -> list[str]:
    """The copies to remove. The newest stay, and the first and last of the most recent days that have copies."""
    own = series(names, which)
    days = [list(group) for _, group in groupby(own, key=lambda name: name.split("-")[2])]
    kept = {*own[-KEPT_NEWEST:], *(name for day in days[-KEPT_DAYS:] for name in (day[0], day[-1]))}
    return [name for name in own if name not in kept]


def is_outdated(server: ServerPosition, stored: ServerPosition) -> bool:
    """Whether a read at ``server`` may lack changes that the stored copy has."""
    if server.system != stored.system:
        return not server.primary
    if server.primary:
        return server.timeline < stored.timeline
    return (server.timeline, server.lsn) < (stored.timeline, stored.lsn)


def is_new_approval(plan: Json, approved: PlanCopy | None) -> bool:
    """Whether the plan belongs in the second series. A plan as it was approved replaces one that was changed since."""
    return bool(plan["version"]) and (approved is None or _rank(plan) > _rank(approved.plan))


def has_lost_content(plan: Json, approved: PlanCopy) -> bool:
    """Whether the plan lacks the last approval or the whole board. Readers then get the approved copy."""
    return _approved_at(plan) < _approved_at(approved.plan) or (bool(approved.plan["board"]) and not plan["board"])


def differs_only_in_figures(one: Json, other: Json) -> bool:
    """Whether two exports differ at most in the documents of incidents, whose figures grow with the time."""

    def without_documents(export: Json) -> Json:
        return {**export, "incidents": [{**each, "document": None} for each in export["incidents"]]}

    return without_documents(one) == without_documents(other)


def _rank(plan: Json) -> tuple[datetime, bool]:
    return _approved_at(plan), not plan["changed_since_approval"]


def _approved_at(plan: Json) -> datetime:
    return datetime.fromisoformat(plan["approved_at"]) if plan["version"] and plan["approved_at"] else _NEVER
