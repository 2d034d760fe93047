"""Decides what the condition of a copy means for the protection of the source's data. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_facts import CopyFacts
from threefold.features.managed_database.copy_maintenance import problem_hint
from threefold.features.managed_database.copy_state import OTHER_SYSTEM, OTHER_SYSTEM_HINT
from threefold.features.managed_database.source_continuity import WENT_BACK
from threefold.health.rules.protection import Assessment, state_of
from threefold.kernel.errors import Refused
from threefold.kernel.output.finding import Finding, Severity, gravest_first
from threefold.kernel.output.remedy import Command, Remedy

WITHOUT_STORES: Final = Finding(
    "source",
    Severity.CRITICAL,
    "the copy's server does not wait for the stores, so it confirms changes that they lack",
    Remedy("see ", Command("check").quoted),
)
RECOVERED: Final = "this copy was recovered or upgraded, so it does not follow the source"
RECOVERED_HINT: Final = Remedy(
    "to work with it: ",
    Command("source promote").quoted,
    "; to follow again: ",
    Command("source init", "--again").quoted,
)
RESTARTED: Final = "the copy's server has restarted, and lacks saves if its disk went back in time"
INTERRUPTED: Final = "the stream of changes was interrupted, and the slot may have skipped some"
_RUN: Final = Command("source run")
_SEE_LOG: Final = "if this lasts, see the log of `threefold source run`"
_MAX_NAMED: Final = 3
_COMPARISON_GRACE_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class CopyCondition:
    """The measured facts about a copy, together with the faults that follow from them.

    ``faults`` has the most severe first. A lag within ``max_lag`` is no fault.
    """

    facts: CopyFacts
    faults: tuple[Finding, ...]

    @property
    def promoted(self) -> bool:
        """Return whether the copy was promoted, so that it accepts writes and does not follow the source."""
        return self.facts.state is not None and self.facts.state.promoted

    @property
    def is_synchronous(self) -> bool:
        """Return whether the source's commits wait for the copy."""
        return self.facts.synchronous

    @property
    def faults_of_copy(self) -> tuple[Finding, ...]:
        """Return the faults that concern the copy's own data, whether or not its server waits for the stores."""
        return tuple(each for each in self.faults if each != WITHOUT_STORES)

    @property
    def rpo_s(self) -> float | None:
        """Return how many seconds of changes the loss of the source would lose: 0 if its commits wait for the copy.

        Returns None if that is unknown, or if the copy is incomplete.
        """
        if any(each.severity is not Severity.WARNING for each in self.faults):
            return None
        return 0.0 if self.facts.synchronous else self.facts.lag_s

    def added_to(self, of_copy: Assessment) -> Assessment:
        """Return the protection through both steps: from the source to the copy, and from the copy to the stores.

        ``of_copy`` is the assessment of the second step, and is the whole result for a promoted copy.
        """
        if self.promoted:
            return of_copy
        reasons = [*of_copy.reasons, *self.faults]
        if self.rpo_s is not None and not self.facts.synchronous:
            text = f"the source does not wait for the copy: its loss would now lose {self.rpo_s:.1f} s of changes"
            reasons.append(Finding("source-lag", Severity.WARNING, text))
        protected = of_copy.protected and self.facts.synchronous and self.rpo_s is not None
        return Assessment(state_of(reasons) if reasons else of_copy.protection, protected, gravest_first(reasons))


def promoted_refusal(config: SourceConfig) -> Refused:
    """Build the error which refuses to replace a promoted copy, because it may have data of its own."""
    return Refused(
        f"database {config.database} was promoted, and may have data that the source lacks",
        hint="rename or drop it, or set another `database` in [source]",
    )


def unknown(reason: str) -> CopyCondition:
    """Return the condition of a copy that could not be measured, with the reason as its only fault."""
    fault = Finding("source", Severity.UNKNOWN, f"the state of the copy is unknown: {reason}", Command("source check"))
    return CopyCondition(CopyFacts(error=reason), (fault,))


def assess_copy(facts: CopyFacts, config: SourceConfig) -> CopyCondition:
    """Judge the measured facts: find each reason why the copy does not protect the source, or may not."""
    losses = (
        [Finding("source", Severity.CRITICAL, *each) for each in _losses(facts, config)] if facts.copy_answered else []
    )
    follows = facts.copy_answered and facts.state is not None and not (facts.state.promoted or facts.state.recovered)
    faults = [*losses, WITHOUT_STORES] if follows and not facts.waits_for_stores else [*losses]
    if facts.error:
        faults += unknown(facts.error).faults
    elif facts.streaming and facts.lag_s is None and not losses:
        faults += unknown("its lag is not measured yet").faults
    if (facts.compared_s or 0.0) > 2 * config.compare_every_s + _COMPARISON_GRACE_S:
        faults.append(
            Finding("source", Severity.WARNING, "the comparison of the rows is overdue", Command("source compare"))
        )
    return CopyCondition(facts, tuple(faults))


def _breaks(facts: CopyFacts, config: SourceConfig) -> Iterator[tuple[str, str]]:
    """Yield a text and a hint if the source may not continue where the copy has stopped, as after its restart."""
    record, now = facts.state.source if facts.state else None, facts.identity
    if record is None:
        return
    if now and not now.continues(record.identity):
        yield OTHER_SYSTEM, OTHER_SYSTEM_HINT
    elif record.went_back:
        hint = Remedy(
            _RUN.quoted,
            f" makes a new copy unless the source's synchronous_standby_names lists {config.standby_name}; ",
            "to work with this copy instead: ",
            Command("source promote", "--force").quoted,
        )
        yield WENT_BACK, hint
    elif now and now != record.identity:
        yield "the source has restarted or failed over, and may have gone back in time", _SEE_LOG
    elif record.interrupted:
        yield INTERRUPTED, _SEE_LOG


def _losses(facts: CopyFacts, config: SourceConfig) -> Iterator[tuple[str, str]]:
    """Yield a text and a hint for each reason why the copy lacks data of the source, or soon will."""
    if facts.state is None:
        yield "the source has no copy yet", Command("source init")
        return
    if facts.state.promoted:
        return
    if facts.state.recovered:
        yield RECOVERED, RECOVERED_HINT
        return
    if not facts.maintained:
        yield "`threefold source run` is not running, so the copy misses schema changes", _RUN
    if facts.state.restarted:
        yield RESTARTED, _SEE_LOG
    yield from _breaks(facts, config)
    if facts.state.problem:
        database = config.new_database if facts.building else config.database
        yield facts.state.problem, problem_hint(facts.state.statement, database)
    yield from ((gap.text, gap.remedy) for gap in facts.gaps)
    if facts.building:
        loaded = f"{len(facts.tables) - len(facts.pending)} of {len(facts.tables)} tables"
        yield (
            f"a new copy is being made ({loaded}){'; the previous one is kept' if facts.has_complete_copy else ''}",
            "",
        )
    else:
        yield from _delays(facts, facts.state.problem, config)


def _delays(facts: CopyFacts, problem: str, config: SourceConfig) -> Iterator[tuple[str, str]]:
    """Yield a text and a hint for each reason why a complete copy does not keep up with the source.

    ``problem`` is a failure that is reported already, and that explains an outdated schema.
    """
    if not facts.error and facts.slot is None:
        yield "the source has lost the copy's replication slot", Remedy(_RUN.quoted, " makes a new copy; see its log")
    elif not facts.streaming:
        start = Remedy("with zero loss, the source's saves wait until ", _RUN.quoted, " starts")
        yield "the copy receives no changes", _SEE_LOG if facts.maintained else start
    if (facts.lag_s or 0.0) > config.max_lag_s:
        yield f"the copy is {facts.lag_s:.0f} s behind the source", "it also waits while `threefold protect` is down"
    if not (facts.error or facts.schema_current or problem):
        yield "the copy does not have the newest schema change yet", _SEE_LOG
    if names := list(facts.pending):
        more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
        yield f"rows may differ from the source in {', '.join(names[:_MAX_NAMED])}{more}", _SEE_LOG
