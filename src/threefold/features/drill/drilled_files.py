"""Recovers the sets of files for the copy's moment, and compares them with the rows that refer to them.

The name of a file can identify a customer, and an erasure does not reach a report. So the report gets only counts. The
names go to the operator: `DrilledFiles.unmatched`, and notes that the log does not keep.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Final

from threefold.features.drill.costs import FileLoad
from threefold.features.drill.drill_copy import DrillCopy
from threefold.features.drill.drill_result import DrillCheck, FileSetResult
from threefold.features.drill.step_log import StepLog
from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.output.words import plural, size
from threefold.protect.applications.database_pattern import is_pattern, prefix_of
from threefold.protect.files.restoring.files_doubts import gap_notes
from threefold.protect.files.restoring.files_restore import restore_files
from threefold.protect.files.rows.lacking_files import Lacking, read_lacking
from threefold.protect.files.rows.referenced_set import ReferencedSet
from threefold.protect.files.rows.references import OWNERS_SEARCH_PATH, Findings, ReferencedFolder, check_references
from threefold.protect.files.rows.row_queries import has_tables
from threefold.protect.files.sources.holes import FileNamer, space_of
from threefold.storage.files.choice import Moment
from threefold.storage.files.file_version import Kind, shown
from threefold.storage.files.single_files import open_with_single_copies

RECOVERY_HINT: Final = (
    "`threefold status` shows whether the agent stores them; `threefold verify --deep` checks the stores"
)
ROWS_HINT: Final = (
    "if production has these files, see `threefold status` and `exclude` in [[files]]; if not, bring them back with "
    "`threefold files restore`, or leave their rows out in `references`"
)
_NAMED: Final = 5
_VERSIONS_AT_ONCE: Final = 5000


async def load_of(sets: Sequence[ReferencedSet]) -> FileLoad:
    """The size of the newest state. A set that is not stored fails the drill later."""
    count = total = stored = files = file_bytes = 0
    for each in sets:
        try:
            async with open_with_single_copies(each.stores) as catalogue:
                stored += sum(catalogue.objects().values())
                chosen, namer = iter(catalogue.select(catalogue.moment_at(None))), FileNamer(each.stores.keyring)
                while versions := [one.version for one in islice(chosen, _VERSIONS_AT_ONCE)]:
                    count, total = count + len(versions), total + sum(space_of(one, namer) for one in versions)
                    sizes = [one.size for one in versions if one.kind is Kind.FILE]
                    files, file_bytes = files + len(sizes), file_bytes + sum(sizes)
                    await each.stores.clock.sleep(0)  # the drill keeps watching for a disaster
        except NotFound:
            continue
    return FileLoad(count, total, stored, files, file_bytes)


@dataclass
class DrilledFiles:
    """Recovers the sets of files in a drill, and compares them with the rows that refer to them.

    ``folder`` gets each set under its name. ``unmatched`` holds the first files that fail a check, with the reasons.
    """

    folder: Path
    log: StepLog
    results: dict[str, FileSetResult] = field(default_factory=dict)
    unmatched: list[str] = field(default_factory=list)
    _lacking: dict[str, Lacking] = field(default_factory=dict)  # by set

    async def recover(self, each: ReferencedSet, moment: Moment) -> DrillCheck:
        name, target = f"Recovery of the set {each.name}", self.folder / each.name
        self.folder.mkdir(mode=0o700, exist_ok=True)
        try:
            async with open_with_single_copies(each.stores) as catalogue:
                doubt, chosen = catalogue.incomplete(moment), catalogue.select(moment)
                done = await restore_files(each.stores, catalogue, chosen, target, _Unrecorded(self.log), sync=False)
                gaps = gap_notes(catalogue, moment)
                self._lacking[each.name] = catalogue.unsaved(moment, read_lacking(each.lacking))
        except NotFound:
            return DrillCheck(name, passed=False, detail="the stores have none of its files")
        self.results[each.name] = FileSetResult(each.name, each.source, done.files, done.size)
        if not done.complete:
            first = [*done.failed.first, *done.conflicts.first][:_NAMED]
            self.unmatched += [f"{each.name}/{shown(path)} ({reason})" for path, reason in first]
            lost = plural(done.failed.count + done.conflicts.count, "file")
            return DrillCheck(name, passed=False, detail=f"{lost} could not be recovered")
        if not target.exists():
            return DrillCheck(name, passed=False, detail="the stores have none of its files for the recovered moment")
        detail = f"{plural(done.files, 'file')}, {size(done.size)}"
        if each.references is None:
            detail += "; not checked against rows"
        for gap in gaps:
            self.log.show(f"{each.name}: {gap}")
        detail += f"; its protection had {plural(len(gaps), 'gap')} at the recovered moment" * bool(gaps)
        return DrillCheck(name, None, f"{detail}; {doubt}") if doubt else DrillCheck(name, passed=True, detail=detail)

    async def compare(self, each: ReferencedSet, copy: DrillCopy) -> DrillCheck | None:
        """Check a set's recovered files against the rows of the copy that refer to them.

        Returns None for settings, keys, code or a single file without a query: no row refers to them. Raises BadInput.
        """
        name, target = f"References of the set {each.name}", self.folder / each.name
        if each.references is None or each.database is None:
            needs_query = each.needs_query(target)
            return DrillCheck(name, None, "the set has no `references` in [[files]]") if needs_query else None
        databases = await _databases_of(each, copy)
        self.log.step("check-files", f"comparing the files of {each.name} with their rows", unit="files")
        found, folder = Findings(), ReferencedFolder(target, each.source, lacking=self._lacking[each.name])
        for database in databases:
            async with copy.session(database) as connection:
                await connection.execute(OWNERS_SEARCH_PATH)
                prefix = prefix_of(each.database, database)
                own = await check_references(
                    connection, each.name, each.references, folder, advance=self.log.advance, prefix=prefix
                )
            found.include(own)
        self.unmatched += [f"{each.name}/{example}" for example in found.examples]
        result = self.results[each.name] = replace(
            self.results[each.name],
            references=found.references,
            sizes=found.sizes,
            checksums=found.checksums,
            faults={fault.name.lower(): number for fault, number in found.faults.items()},
        )
        proves_nothing = result.files and not found.references
        where = f"in {', '.join(databases)}, " if is_pattern(each.database) else ""
        return DrillCheck(name, None if proves_nothing else not found.faults, where + found.summary)


async def _databases_of(files: ReferencedSet, copy: DrillCopy) -> list[str]:
    """List the copy's databases in which the set's query runs. Raises BadInput if there is none."""
    found = []
    for database in filter(files.belongs_to, copy.databases):
        async with copy.session(database) as connection:
            if not is_pattern(files.database) or await has_tables(connection, files.references or ""):
                found.append(database)
    if not found:
        raise BadInput(
            f"the copy has no database {files.database}, in which the query of {files.name} runs",
            hint=f"correct `database` in [[files]]; the copy has {', '.join(copy.databases)}",
        )
    return found


class _Unrecorded:
    """The progress of a restore, whose notes may name files."""

    def __init__(self, log: StepLog) -> None:
        self.step = log.step
        self.advance = log.advance
        self.note = log.show
