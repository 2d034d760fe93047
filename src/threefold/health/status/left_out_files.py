"""Collects for the status (collector.py) which files the settings leave out."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from threefold.health.checks.coverage import OF_APPLICATIONS, OF_PROVIDERS, OF_SETS, survey
from threefold.health.status.recent import RecentAnswers
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding
from threefold.protect.applications.known_applications import Application
from threefold.protect.applications.left_out import LEFT_OUT, NOT_RECOGNISED, Coverage, LeftOut
from threefold.protect.reports.check_results import is_within
from threefold.settings.components import Components
from threefold.storage.files.set_stores import stored_sets

_RECOGNITION_S: Final = 2.0
_ROWS_S: Final = 2.0
_MORE_TIME: Final = "`threefold check` has more time"


@dataclass(frozen=True, slots=True)
class ApplicationsSeen:
    """The known applications and their gaps. ``notes`` says what was not checked, and names their limits."""

    applications: tuple[Application, ...] = ()
    gaps: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()
    unknown: tuple[str, ...] = (*OF_APPLICATIONS, *OF_PROVIDERS)  # how the ids begin of the gaps that may exist too


def without_measured(
    findings: Iterable[Finding], seen: ApplicationsSeen, *, knows_sets: bool, sees_folders: bool
) -> list[Finding]:
    """Remove the leader's findings about gaps for which this process has just looked itself."""
    unknown = [*seen.unknown, *(() if knows_sets else OF_SETS), *(() if sees_folders else OF_APPLICATIONS)]
    own = {each.reason.id for each in seen.gaps}
    return [each for each in findings if each.kind != LEFT_OUT or (is_within(each.id, unknown) and each.id not in own)]


async def read_stored_sets(parts: Components, recent: RecentAnswers) -> tuple[str, ...] | None:
    """Read the names of the sets in the stores; None if they are unknown. The caller limits the time."""
    try:
        return tuple(await recent.get("sets", partial(stored_sets, parts.stores)))
    except ThreefoldError:
        return None


async def read_applications(
    coverage: Coverage, dsn: Callable[[], str], recent: RecentAnswers, clock: Clock
) -> ApplicationsSeen:
    """Look for known applications and for their files that no set protects, within a few seconds."""
    try:
        return await recent.get("applications", partial(_look, coverage, dsn(), clock))
    except ThreefoldError as error:
        return ApplicationsSeen(notes=(f"{NOT_RECOGNISED}: {error.message}; see `threefold check`",))


async def _look(coverage: Coverage, dsn: str, clock: Clock) -> ApplicationsSeen:
    found = await survey(coverage, dsn, clock, _RECOGNITION_S, _ROWS_S)
    notes = list(coverage.not_recognised(found.unseen, found.silent))
    for text, error in coverage.not_counted(found.counted):
        notes.append(f"{text}; {_MORE_TIME if isinstance(error, Unavailable) else error.hint}")
    notes += ["; ".join(filter(None, [each.text, each.remedy])) for each in found.notes]
    return ApplicationsSeen(
        found.applications, found.gaps, tuple(notes), tuple(each.id for each in found.unknown(coverage))
    )
