"""Looks for the files that no set protects (protect/applications/left_out.py), such as those of a new database."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from threefold.health.checks.context import Context
from threefold.health.requirements.applications import of_left_out, without_files, written_after_row
from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications.known_applications import Application, lacking_files
from threefold.protect.applications.left_out import (
    DATABASE,
    ELSEWHERE,
    FOLDER,
    KEYS,
    LEFT_OUT,
    SET,
    Coverage,
    LeftOut,
    RowsElsewhere,
)
from threefold.protect.applications.recognition import recognise
from threefold.protect.applications.uncovered import find_uncovered
from threefold.protect.files.wiring.files_rows import coverage_of
from threefold.storage.files.set_stores import stored_sets

OF_SETS: Final = (f"{LEFT_OUT}/{SET}",)
OF_APPLICATIONS: Final = tuple(f"{LEFT_OUT}/{kind}" for kind in (DATABASE, FOLDER, KEYS))
OF_PROVIDERS: Final = (f"{LEFT_OUT}/{ELSEWHERE}",)
_ROWS_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class CoverageSurvey:
    """The known applications of a server, with their gaps. ``unseen`` names the databases that could not be read."""

    applications: tuple[Application, ...]
    unseen: tuple[str, ...]
    counted: tuple[RowsElsewhere, ...]
    gaps: tuple[LeftOut, ...]
    notes: tuple[Finding, ...]
    silent: tuple[str, ...] = ()  # those of ``unseen`` that gave no answer in time

    def unknown(self, coverage: Coverage) -> Iterator[Finding]:
        """Yield a finding of the severity UNKNOWN for each gap that could not be looked for."""
        for database in self.unseen:
            for text in coverage.not_recognised([database], self.silent):
                for kind in (DATABASE, KEYS, ELSEWHERE):
                    yield Finding(f"{LEFT_OUT}/{kind}/{database}", Severity.UNKNOWN, text)
        for each in self.counted:
            for text, error in coverage.not_counted([each]):
                yield Finding(f"{LEFT_OUT}/{ELSEWHERE}/{each.application.database}", Severity.UNKNOWN, text, error.hint)


async def survey(
    coverage: Coverage, dsn: str, clock: Clock, recognition_s: float, rows_s: float | None
) -> CoverageSurvey:
    """Find the applications and their gaps. Without ``rows_s``, the files at other providers are not counted.

    Raises ThreefoldError if the server or the folders do not answer.
    """
    found = await recognise(dsn, timeout_s=recognition_s, within_s=recognition_s)
    counted: tuple[RowsElsewhere, ...] = ()
    if rows_s and (wanted := coverage.to_count(found.applications)):
        from threefold.protect.files.rows.elsewhere import find_elsewhere  # noqa: PLC0415 - only for such applications

        counted = await find_elsewhere(dsn, wanted, clock, rows_s)
    uncovered = await find_uncovered(coverage, found.applications)
    gaps = (*uncovered.gaps, *coverage.missing_keys(found.applications), *coverage.files_elsewhere(counted))
    limits = written_after_row(found.applications) if coverage.sets else []
    return CoverageSurvey(
        applications=found.applications,
        unseen=found.unseen,
        counted=counted,
        gaps=gaps,
        notes=(*limits, *uncovered.notes),
        silent=found.silent,
    )


async def check_sets(context: Context) -> list[Finding]:
    """Return a finding for each set that the stores have, and the settings lack."""
    return of_left_out(_coverage(context).forgotten_sets(await stored_sets(context.parts.stores)))


async def check_applications(context: Context) -> list[Finding]:
    """Return a finding for each database, folder and key file of a known application that no set protects."""
    coverage = _coverage(context)
    found = await survey(coverage, context.primary().dsn, context.parts.clock, context.timeout_s, None)
    named = {each.subject for each in found.gaps if each.kind == DATABASE}
    others = [each for each in lacking_files(found.applications, coverage.sets) if each.database not in named]
    return [*map(without_files, others), *of_left_out(found.gaps), *found.notes, *found.unknown(coverage)]


async def check_providers(context: Context) -> list[Finding]:
    """Return a finding for each application with files in a bucket that no set protects. This reads a whole table."""
    coverage = _coverage(context)
    found = await survey(coverage, context.primary().dsn, context.parts.clock, context.timeout_s, _ROWS_S)
    return [*of_left_out(each for each in found.gaps if each.kind == ELSEWHERE), *found.unknown(coverage)]


def _coverage(context: Context) -> Coverage:
    """Use the settings as the file has them now, because the files agent follows it."""
    settings = context.present_settings
    return coverage_of(settings.files, settings.system.accept)
