"""Judges whether the stored copies survive an attacker who has this site's keys, and for how long. Pure.

A recovery needs two stores, so two must keep what those keys delete (storage/stores/keeping.py). `threefold init`,
`check`, `status`, the list of things to do and the recovery sheet all show this one judgement.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import ManualPage, Remedy
from threefold.kernel.output.words import duration, exact_duration, plural, sentence, together
from threefold.protect.applications.acceptance import accept_hint
from threefold.storage.stores.keeping import ATTACK_PAGE, Keeping

DELETABLE: Final = "deletable-copies"
REDUCED: Final = "keeping-reduced"
_DAY_S: Final = 86400


@dataclass(frozen=True, slots=True)
class Kept:
    """What is known of one store's keeping, in the short form that the leader's beacon carries.

    ``keeps``, ``period_s`` and ``expires`` are those of `Keeping`. ``longest_s`` is the longest period that the store
    has ever told. It is 0 if the store has kept without telling one, and None if it was never seen to keep.
    """

    store: str
    keeps: bool | None = None
    period_s: float | None = None
    expires: bool | None = None
    longest_s: float | None = None


def with_answers(before: Iterable[Kept], answers: Iterable[Keeping]) -> tuple[Kept, ...]:
    """Return what is known after a probe. A store that has not answered keeps its last known answer."""
    known = {each.store: each for each in before}
    return tuple(_after(known.get(each.store, Kept(each.store)), each) for each in answers)


def _after(before: Kept, answer: Keeping) -> Kept:
    if not answer.answered:
        return before
    period_s = answer.period.total_seconds() if answer.period is not None else None
    longest_s = max(before.longest_s or 0.0, period_s or 0.0) if answer.keeps else before.longest_s
    return Kept(answer.store, answer.keeps, period_s, answer.expires, longest_s)


def reductions(stores: Iterable[Kept]) -> Iterator[Finding]:
    """Yield a warning for each store that no longer keeps, or keeps for a shorter time than it did.

    The id ends with the new period, so that accepting one change hides no further one.
    """
    for each in stores:
        if each.longest_s is not None and each.keeps is False:
            name = f"{REDUCED}/{each.store}/none"
            cause = f"store {each.store} no longer keeps what this site's keys delete"
        elif each.keeps and each.longest_s and each.period_s is not None and each.period_s < each.longest_s:
            name = f"{REDUCED}/{each.store}/{exact_duration(each.period_s).replace(' ', '')}"
            periods = f"{_period(each.period_s)}, and no longer for {_period(each.longest_s)}"
            cause = f"store {each.store} keeps deleted copies for {periods}"
        else:
            continue
        remedy = Remedy(
            "this can prepare an attack (",
            ManualPage(ATTACK_PAGE),
            "): set it back, or if it is intended, ",
            accept_hint(name),
        )
        yield Finding(
            name, Severity.WARNING, cause, remedy, subject=f"keeping of {each.store}", traits=(Trait.NAMES_ACCEPT,)
        )


@dataclass(frozen=True, slots=True)
class Survival:
    """The judgement of a system's stores. ``has_locks`` says that [locks] protects some objects anyway."""

    stores: tuple[Kept, ...]
    has_locks: bool = False

    @property
    def survives(self) -> bool | None:
        """Return whether two stores keep their copies, or None if that is unknown."""
        if len(self._names(keeps=True)) >= QUORUM:
            return True
        return False if len(self._names(keeps=True)) + len(self._names(keeps=None)) < QUORUM else None

    @property
    def period_s(self) -> float | None:
        """Return for how long two stores are known to keep: the second longest period, or infinity."""
        periods = self._periods()
        return periods[QUORUM - 1] if len(periods) >= QUORUM else None

    @property
    def text(self) -> str:
        """Say in whole sentences how many stores keep, and what follows."""
        return " ".join(sentence(each) for each in (self._count(), self._consequence()) if each)

    def finding(self) -> Finding:
        """Return the judgement for `threefold check`. Its warning is advice, and changes no state."""
        severity = Severity.OK if self.survives else Severity.WARNING
        remedy = "" if self.survives else Remedy("let two stores keep deleted copies: ", ManualPage(ATTACK_PAGE))
        return Finding(
            DELETABLE, severity, self._count(), remedy, self._consequence(), subject="attack", traits=(Trait.LIMIT,)
        )

    def record(self) -> dict[str, Any]:
        """Return the judgement for --json."""
        return {
            "survives": self.survives,
            "stores_that_keep": len(self._names(keeps=True)),
            "period_seconds": None if self.period_s == inf else self.period_s,
            "survives_a_lost_store": self.survives and len(self._names(keeps=True)) > QUORUM,
            "text": self.text,
            "stores": [
                {"name": each.store, "keeps": each.keeps, "period_seconds": each.period_s, "expires": each.expires}
                for each in self.stores
            ],
        }

    def _names(self, *, keeps: bool | None) -> list[str]:
        return [each.store for each in self.stores if each.keeps is keeps]

    def _periods(self) -> Sequence[float]:
        """Return the known periods of the stores that keep, the longest first. A pause of the expiry is left out."""
        keeping = (each for each in self.stores if each.keeps)
        periods = (inf if each.period_s is None and each.expires is False else each.period_s for each in keeping)
        return sorted((each for each in periods if each is not None), reverse=True)

    def _count(self) -> str:
        keeping, unknown = self._names(keeps=True), self._names(keeps=None)
        what = "what this site's keys delete"
        if self.survives:
            return f"{together(keeping)} keep {what}, {_for(self.period_s)}"
        if len(unknown) == len(self.stores):
            return f"it is unknown whether the stores keep {what}"
        if not unknown:
            return f"only {keeping[0]} keeps {what}" if keeping else f"no store keeps {what}"
        known = f"only {keeping[0]}" if keeping else "no store"
        return f"{known} is known to keep {what} (unknown: {together(unknown)})"

    def _consequence(self) -> str:
        keeping, periods = self._names(keeps=True), self._periods()
        if len(keeping) == QUORUM:
            return "after an attack, a recovery needs both"
        if self.survives:
            shortest = periods[-1] if len(periods) == len(keeping) else None
            return "" if shortest == self.period_s else f"if one of them is lost too, that holds {_for(shortest)}"
        can = "can" if self.survives is False else "may be able to"
        if keeping:
            return f"an attacker on this server {can} delete the other copies, and one store may lack the last changes"
        what = "all that no lock protects, such as the newest changes" if self.has_locks else "every copy"
        return f"an attacker on this server {can} delete {what}"


def _for(period_s: float | None) -> str:
    if period_s is None:
        return "for an unknown time"
    return "without a time limit" if period_s == inf else f"for {_period(period_s)}"


def _period(seconds: float) -> str:
    return plural(int(seconds // _DAY_S), "day") if seconds >= _DAY_S and not seconds % _DAY_S else duration(seconds)
