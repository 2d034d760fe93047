"""Collects for the status (collector.py) which files the settings leave out."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from threefold.assembly.bootstrap.components import Components
from threefold.engine.check.applications import written_after_row
from threefold.engine.health.applications import Application
from threefold.engine.health.left_out import NOT_RECOGNISED, Coverage, LeftOut, RowsElsewhere
from threefold.engine.health.recognition import recognise
from threefold.engine.health.uncovered import find_uncovered
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.operations.status.recent import RecentAnswers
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
    found = await recognise(dsn, timeout_s=_RECOGNITION_S, within_s=_RECOGNITION_S)
    counted: tuple[RowsElsewhere, ...] = ()
    if wanted := coverage.to_count(found.applications):
        from threefold.engine.files.rows_elsewhere import find_elsewhere  # noqa: PLC0415 - only for such applications

        counted = await find_elsewhere(dsn, wanted, clock, _ROWS_S)
    notes = list(coverage.not_recognised(found.unseen))
    for text, error in coverage.not_counted(counted):
        notes.append(f"{text}; {_MORE_TIME if isinstance(error, Unavailable) else error.hint}")
    notes += [each.text for each in written_after_row(found.applications)] if coverage.sets else []
    uncovered = await find_uncovered(coverage, found.applications)
    notes += [f"{each.text}; {each.remedy}" for each in uncovered.notes]
    gaps = (*uncovered.gaps, *coverage.missing_keys(found.applications), *coverage.files_elsewhere(counted))
    return ApplicationsSeen(found.applications, gaps, tuple(notes))
