"""Says what the regular lookup of a set's rows has found, as parts of the agent's beacon. Pure.

No text has the name of a file: it can identify a customer, and alerts leave the site.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from threefold.engine.health.acceptance import accept_hint, is_accepted
from threefold.engine.health.applications import Application
from threefold.engine.health.files_beacon import FilesProblem, FilesProblemKind, SetStatus
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.words import plural

_MAX_PLACES: Final = 3


@dataclass(frozen=True, slots=True)
class RowSource:
    """Where the rows of a set are. ``path``: the set's path in the settings, with which absolute paths begin.

    ``for_application``: this set reports what concerns the database's application. ``has_bucket``: some set is one.
    """

    database: str
    references: str = ""
    path: str = ""
    for_application: bool = True
    has_bucket: bool = False


@dataclass(frozen=True, slots=True)
class RowFindings:
    """The parts that are added to a `SetStatus`."""

    problems: tuple[FilesProblem, ...] = ()
    accepted: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def added_to(self, status: SetStatus) -> SetStatus:
        return replace(
            status,
            problems=status.problems + self.problems,
            accepted=status.accepted + self.accepted,
            notes=status.notes + self.notes,
        )


def without_files(name: str, missing: int, accept: Sequence[str]) -> RowFindings:
    """Describe the files that the stores lack. A key accepts up to its number, so that a new loss is reported."""
    if not missing:
        return RowFindings()
    start, text = f"rows:{name}@", f"rows refer to {plural(missing, 'file')} that the stores do not have"
    numbers = (each.removeprefix(start) for each in accept if each.startswith(start))
    allowed, key = max((int(each) for each in numbers if each.isdecimal()), default=0), f"{start}{missing}"
    if missing < allowed:
        return RowFindings(accepted=(f"{text}; lower {start}{allowed} to {key} in `accept`, or it hides a new loss",))
    if missing == allowed or is_accepted(key, accept):
        return RowFindings(accepted=(text,))
    hint = (
        "if the application now writes to another folder, correct `path` in [[files]]; also see `exclude`. "
        f"`threefold drill run` names such files, and `threefold files restore {name}` brings deleted ones back; "
        f"if they are lost for good, {accept_hint(key)}"
    )
    text += f", {missing - allowed:,} more than accepted" if allowed else ""
    return RowFindings((FilesProblem(FilesProblemKind.ROWS_WITHOUT_FILES, text, hint),))


def of_application(application: Application, elsewhere: Mapping[str, int], accept: Sequence[str]) -> RowFindings:
    """Describe what an application does with its files. ``elsewhere``: the number of rows for each other place."""
    name = application.preset.name
    late = (
        f"{name} writes a file after the commit of its row, so that commit does not wait for the file, which is "
        "stored when it is closed"
    )
    notes = (late,) if any(each.after_row for each in application.files) else ()
    if not (rows := sum(elsewhere.values())):
        return RowFindings(notes=notes)
    key, places = f"elsewhere:{application.database}", sorted(elsewhere)
    text = (
        f"{name} in database {application.database} has {plural(rows, 'file')} in a bucket or at another provider "
        f"({', '.join(places[:_MAX_PLACES])}{', ...' * (len(places) > _MAX_PLACES)}), where no set protects them"
    )
    if is_accepted(key, accept):
        return RowFindings(accepted=(text,), notes=notes)
    hint = f"add a [[files]] table with the bucket as its `path` (docs/howto/protect-files.md); or {accept_hint(key)}"
    return RowFindings((FilesProblem(FilesProblemKind.ROWS_ELSEWHERE, text, hint),), notes=notes)


def after_failure(last: RowFindings, what: str, error: ThreefoldError) -> RowFindings:
    """Keep the last result, and say in a note why there is no newer one. ``what``: the check that is not made."""
    return replace(last, notes=(*last.notes, f"{what}: {error.message}" + (f"; {error.hint}" if error.hint else "")))
