"""The plan as it was read from the database, and what follows from it. Pure."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Any, Final

from threefold_crm.readiness.plan.parts import AGREEMENTS, BOARD, PRIORITIES, SCRIPTS, STEPS, Part

Entry = Mapping[str, Any]
REMINDER_DAYS: Final = (90, 30, 7)  # before the last day of an agreement


@dataclass(frozen=True, slots=True)
class Plan:
    """The whole plan for the day of a disaster, as it is now.

    ``today`` is the date in the office's time zone. ``approval`` is the newest version of the plan, without its
    document. ``drafts`` has every script as it was last edited. ``scripts`` has the newest approved version of each,
    with the id of its script.
    """

    today: date
    board: Sequence[Entry] = ()
    priorities: Sequence[Entry] = ()
    steps: Sequence[Entry] = ()
    agreements: Sequence[Entry] = ()
    drafts: Sequence[Entry] = ()
    scripts: Sequence[Entry] = ()
    seats: Sequence[Entry] = ()
    approval: Entry | None = None

    @property
    def is_empty(self) -> bool:
        return not (self.board or self.priorities or self.steps or self.agreements or self.drafts)

    @property
    def digest(self) -> str:
        """Identifies what an approval covers: all entries in their order, and of scripts the approved versions."""
        contents = [
            _texts(BOARD, self.board),
            _texts(PRIORITIES, self.priorities),
            _texts(STEPS, sorted(self.steps, key=lambda row: row["scenario"])),
            sorted(_texts(AGREEMENTS, self.agreements)),  # their order depends on the database's collation
            sorted(_texts(SCRIPTS, self.scripts)),
        ]
        return hashlib.sha256(json.dumps(contents).encode()).hexdigest()

    @property
    def changed_since_approval(self) -> bool:
        """Say whether the plan differs from its last approved version. False if it was never approved."""
        return self.approval is not None and self.approval["digest"] != self.digest

    @property
    def objectives(self) -> dict[str, int | None]:
        return objectives_of(self.priorities)

    @property
    def unapproved(self) -> list[Entry]:
        """The scripts whose last edit is not approved."""
        approved = {row["id"]: row for row in self.scripts}
        return [row for row in self.drafts if is_draft(row, approved.get(row["id"]))]


def objectives_of(priorities: Sequence[Entry]) -> dict[str, int | None]:
    """The strictest objectives of the priorities that drills measure; of all priorities if none is marked."""
    measured = [row for row in priorities if row["drilled"]] or priorities
    return {
        name: min((row[name] for row in measured if row[name] is not None), default=None)
        for name in ("rto_seconds", "rpo_seconds")
    }


def values_of(part: Part, row: Entry) -> dict[str, Any]:
    return {field.name: row[field.name] for field in part.fields}


def _texts(part: Part, rows: Sequence[Entry]) -> list[str]:
    return [json.dumps(values_of(part, row), default=str, sort_keys=True) for row in rows]


def is_draft(script: Entry, approved: Entry | None) -> bool:
    return approved is None or values_of(SCRIPTS, script) != values_of(SCRIPTS, approved)


def agreement_state(agreement: Entry, today: date) -> str:
    """Return the state of an agreement on a given day.

    It is ``ended`` after its last day, ``ending`` from the first reminder on, and otherwise ``valid``.
    """
    if agreement["ends_on"] is None:
        return "valid"
    days = (agreement["ends_on"] - today).days
    return "ended" if days < 0 else "ending" if days <= max(REMINDER_DAYS) else "valid"


def substitute_of(member: Entry) -> str:
    """The name and the telephone number of the substitute."""
    return ", ".join(filter(None, (member["substitute"], member["substitute_phone"])))


def day_text(day: date) -> str:
    return f"{day:%-d %b %Y}"
