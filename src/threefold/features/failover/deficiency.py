"""Missing redundancy: which of three stores, protection and a ready standby is missing, since when and how often. Pure.

After a disaster a system may serve normally although one more failure would stop it. So the deficiency is reported in
the status, the agent's beacon and its log until redundancy is restored.

The agent measures durations by its monotonic clock. Only the gap of a restart is the difference of two wall-clock
times, and is wrong by any jump of that clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from threefold.kernel.majority import STORES

_KINDS = {
    "stores": "fewer than three stores vote",
    "standby": "no standby is ready to take over",
    "unprotected": "the active site is not protected",
}


@dataclass(frozen=True, slots=True)
class MissingPart:
    """One redundancy that is missing now."""

    what: str  # stores, standby, unprotected
    text: str
    since_s: float


@dataclass(frozen=True, slots=True)
class Deficiency:
    """The redundancy that is missing now, and the totals since the agent's first run.

    ``lasting`` says for how many seconds each kind of redundancy has been missing, and ``texts`` describes each.
    ``count`` and ``total_s`` are the number and the total length of all deficient periods, the current one included.
    """

    lasting: Mapping[str, float] = field(default_factory=dict)
    texts: Mapping[str, str] = field(default_factory=dict)
    count: int = 0
    total_s: float = 0.0
    spell_s: float = 0.0  # length of the current deficient period

    @property
    def deficient(self) -> bool:
        """Tell whether any redundancy is missing now."""
        return bool(self.lasting)

    def lacks(self) -> tuple[MissingPart, ...]:
        """Return each redundancy that is missing now, with its description and for how long it has been missing."""
        return tuple(
            MissingPart(what, self.texts.get(what, what), since) for what, since in sorted(self.lasting.items())
        )

    def observe(self, passed_s: float, missing: Mapping[str, str]) -> Deficiency:
        """Return the deficiency as it is ``passed_s`` seconds later, when ``missing`` is what the system lacks.

        ``missing`` maps each kind to its description; "" selects the default description. The time that has passed
        counts as deficient if the system was deficient at its start.
        """
        passed = max(0.0, passed_s)
        lasting = {what: self.lasting[what] + passed if what in self.lasting else 0.0 for what in missing}
        texts = {what: text or _KINDS.get(what, what) for what, text in missing.items()}
        was = self.deficient
        return replace(
            self,
            lasting=lasting,
            texts=texts,
            count=self.count + (bool(missing) and not was),
            total_s=self.total_s + (passed if was else 0.0),
            spell_s=(self.spell_s + passed if was else 0.0) if missing else 0.0,
        )

    def record(self) -> dict[str, Any]:
        """Return the deficiency as plain data for the agent's beacon."""
        lacks = [{"what": each.what, "text": each.text, "since_s": round(each.since_s, 1)} for each in self.lacks()]
        return {
            "lacks": lacks,
            "count": self.count,
            "total_s": round(self.total_s, 1),
            "spell_s": round(self.spell_s, 1),
        }

    @classmethod
    def from_record(cls, record: Mapping[str, Any], *, away_s: float) -> Deficiency:
        """Restore the deficiency from a beacon that was written ``away_s`` seconds ago, for a restarted agent.

        The gap counts as deficient if the system was deficient when the beacon was written.
        """
        lacks = record.get("lacks", ())
        reported = cls(
            lasting={str(each["what"]): float(each["since_s"]) for each in lacks},
            texts={str(each["what"]): str(each["text"]) for each in lacks},
            count=int(record.get("count", 0)),
            total_s=float(record.get("total_s", 0.0)),
            spell_s=float(record.get("spell_s", 0.0)),
        )
        return reported.observe(away_s, reported.texts) if reported.deficient else reported


def missing_redundancy(
    *, stores_voting: int | None, standby_ready: bool, standby_why: str, protected: bool, protected_why: str
) -> dict[str, str]:
    """Return the redundancy that is missing now, as a description for each kind: stores, standby, unprotected.

    ``stores_voting`` is None if the number is unknown. The stores then do not count as missing.
    """
    missing: dict[str, str] = {}
    if stores_voting is not None and stores_voting < STORES:
        missing["stores"] = f"{stores_voting} of three stores vote"
    if not standby_ready:
        missing["standby"] = standby_why
    if not protected:
        missing["unprotected"] = protected_why
    return missing
