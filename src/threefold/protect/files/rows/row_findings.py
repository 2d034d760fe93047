"""Says what the regular lookup of a set's rows has found, as parts of the agent's beacon. Pure.

No text has the name of a file: it can identify a customer, and alerts leave the site.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import plural
from threefold.protect.applications.acceptance import accept_hint, is_accepted
from threefold.protect.reports.files_beacon import FilesProblemKind, SetStatus, files_problem

_MAX_UNCHECKED: Final = timedelta(hours=24)


@dataclass(frozen=True, slots=True)
class RowSource:
    """The database and the query that give the files which a set's rows refer to.

    ``path`` is the set's path in the settings, with which absolute paths in the rows begin.
    """

    database: str
    references: str
    path: str = ""
    without: tuple[str, ...] = ()  # the databases that a pattern in ``database`` does not stand for


@dataclass(frozen=True, slots=True)
class RowFindings:
    """What a lookup of rows has found, as problems, accepted gaps and notes that are added to a `SetStatus`."""

    problems: tuple[Finding, ...] = ()
    accepted: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def added_to(self, status: SetStatus) -> SetStatus:
        """Return a set's status with these findings appended to its own."""
        return replace(
            status,
            problems=status.problems + self.problems,
            accepted=status.accepted + self.accepted,
            notes=status.notes + self.notes,
        )


def without_files(name: str, missing: int, accept: Sequence[str]) -> RowFindings:
    """Report that the stores lack ``missing`` files to which rows of the set refer, as a problem or as accepted.

    A key in ``accept`` covers up to its number, so that a new loss is reported: ``rows:uploads@3`` accepts three
    missing files, but not four.
    """
    if not missing:
        return RowFindings()
    start, text = f"rows:{name}@", f"rows refer to {plural(missing, 'file')} that the stores do not have"
    numbers = (each.removeprefix(start) for each in accept if each.startswith(start))
    allowed, key = max((int(each) for each in numbers if each.isdecimal()), default=0), f"{start}{missing}"
    if missing < allowed:
        return RowFindings(accepted=(f"{text}; lower {start}{allowed} to {key} in `accept`, or it hides a new loss",))
    if missing == allowed or is_accepted(key, accept):
        return RowFindings(accepted=(text,))
    hint = Remedy(
        "if the application now writes to another folder, correct `path` in [[files]]; also see `exclude`. ",
        Command("drill run").quoted,
        " names such files, and ",
        Command("files restore", name).quoted,
        f" brings deleted ones back; if they are permanently lost, {accept_hint(key)}",
    )
    text += f", {missing - allowed:,} more than accepted" if allowed else ""
    return RowFindings((files_problem(FilesProblemKind.ROWS_WITHOUT_FILES, text, hint),))


def not_permitted(denied: Mapping[str, ThreefoldError]) -> RowFindings:
    """Note the databases whose rows the role may not read, as is usual for one that the application has just created.

    Their files are stored like the others, and drills check them, so this never becomes a problem.
    """
    if not denied:
        return RowFindings()
    error = next(iter(denied.values()))
    return RowFindings(notes=(f"only drills check the rows' files in database {', '.join(denied)}; {error.hint}",))


def without_lookup(
    name: str, error: ThreefoldError, since: datetime, now: datetime, accept: Sequence[str]
) -> RowFindings:
    """Say in a note why the lookup fails. After a day that is also a problem, because a loss would go unnoticed."""
    hint, key = [error.hint] if error.hint else [], f"lookup:{name}"
    note = "; ".join([f"the files that rows refer to are not looked up in the stores: {error.message}", *hint])
    if now - since < _MAX_UNCHECKED:
        return RowFindings(notes=(note,))
    text = f"the files that rows refer to were not looked up in the stores since {since:%Y-%m-%d %H:%M} UTC"
    if is_accepted(key, accept):
        return RowFindings(accepted=(text,), notes=(note,))
    problem = files_problem(
        FilesProblemKind.LOOKUP_FAILS, f"{text}: {error.message}", Remedy.joined("; or ", [*hint, accept_hint(key)])
    )
    return RowFindings((problem,), notes=(note,))
