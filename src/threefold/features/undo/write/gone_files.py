"""Finds the files that a write brings back into use, and restores the gone ones from the stores.

These files are the rows of each reference query that are new through the write. The query runs before and after the
write, in its transaction, so it covers cascades and triggers. A row that the application commits in between is new too,
but its file exists.

`GoneFiles` compares them with the set's folder. It never overwrites a file. It runs before the commit, so no row
becomes visible before its file.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from threefold.features.undo.records_results import FileRow, FilesReport, FileState
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import BadInput, NotFound, ThreefoldError, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.protect.applications.database_pattern import is_pattern, prefix_of
from threefold.protect.files.restoring.browse import entries
from threefold.protect.files.restoring.files_restore import restore_files
from threefold.protect.files.restoring.in_place import live_root, version_at, with_folders
from threefold.protect.files.rows.referenced_set import ReferencedSet
from threefold.protect.files.rows.references import (
    Reference,
    ReferencedFolder,
    ReferenceFault,
    batches,
    normalised,
    read_only,
)
from threefold.protect.files.rows.row_queries import has_tables
from threefold.protect.files.sources.folder_source import followed_folders
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Moment, as_tree
from threefold.storage.files.file_version import Kind, Version, shown

_EXAMPLES: Final = 20
_STATES: Final = {
    ReferenceFault.MISSING: FileState.LOST,  # a missing file counts as lost until it is found in the stores
    ReferenceFault.SIZE: FileState.DIFFERENT,
    ReferenceFault.CHECKSUM: FileState.DIFFERENT,
    ReferenceFault.OUTSIDE: FileState.UNKNOWN,
    ReferenceFault.INVALID: FileState.UNKNOWN,
    ReferenceFault.UNREADABLE: FileState.UNKNOWN,
}


@dataclass
class Returned:
    """The files of one set that a write brings back into use.

    ``references`` has them after `read_after`. ``error`` says why they are unknown.
    """

    files: ReferencedSet
    table: str
    prefix: bytes = b""  # the folder of the database in the set
    query: str = ""
    references: list[Reference] = field(default_factory=list)
    error: ThreefoldError | None = None

    async def read_before(self, session: UndoSession) -> None:
        """Save in a temporary table which files the rows refer to before the write. A failure is kept in ``error``."""
        columns = "path bytea, size bigint, algorithm int, checksum bytea"
        await session.run(f"CREATE TEMPORARY TABLE {self.table} ({columns}) ON COMMIT DROP")
        try:
            async with read_only(session.connection, self.files.name):
                self.query = await normalised(session.connection, self.files.name, self.files.references or "")
                await session.run(f"INSERT INTO {self.table} {self.query}")
        except (BadInput, Unavailable) as error:
            self.error = error

    async def read_after(self, session: UndoSession) -> None:
        """Collect the files that the rows refer to after the write but not before. A failure is kept in ``error``."""
        if self.error:
            return
        try:
            async with read_only(session.connection, self.files.name):
                async for batch in batches(session.connection, f"{self.query} EXCEPT TABLE {self.table} ORDER BY 1"):
                    self.references += [each.below(self.prefix) for each in batch]
        except (BadInput, Unavailable) as error:
            self.error = error


async def references_before(session: UndoSession, sets: Sequence[ReferencedSet]) -> list[Returned]:
    """Record for each set which files the rows refer to now, so that those that the write adds can be found.

    Call it before the write locks a row. It omits sets without a reference query, and those of other databases.
    """
    database = await session.value("SELECT current_database()") if sets else ""
    own = [each for each in sets if await _has_rows_in(session, database, each)]
    found = [
        Returned(each, f"pg_temp.threefold_references_{number}", prefix_of(each.database, database))
        for number, each in enumerate(own)
    ]
    for each in found:
        await each.read_before(session)
    return found


async def _has_rows_in(session: UndoSession, database: str, files: ReferencedSet) -> bool:
    """Decide whether the set's reference query runs in the session's database."""
    if not (files.references and files.belongs_to(database)):
        return False
    return not is_pattern(files.database) or await has_tables(session.connection, files.references)


@dataclass(frozen=True, slots=True)
class GoneFiles:
    """Checks whether the files of returning rows still exist, and restores the gone ones on request.

    ``at`` is when the rows had their files. ``wanted`` says that the user has asked for the restore.
    """

    sets: Sequence[ReferencedSet]
    at: datetime
    wanted: bool
    progress: Progress

    def notes(self) -> list[str]:
        """Return a note on the sets that cannot be checked without `references`, for a write that inserts rows."""
        unchecked = [each.name for each in self.sets if not each.references and each.needs_query()]
        listed = ", ".join(unchecked)
        if not listed:
            return []
        return [f"the rows' files in {listed} were not checked, because [[files]] has no `references`"]

    async def settle(self, returned: Returned, *, apply: bool, limit: int | None) -> FilesReport | None:
        """Check the files of one set that the write brings back into use, and restore the gone ones if that is wanted.

        Files are restored only with ``apply``. Returns the set's report with up to ``limit`` examples of each state, or
        None if all files are in order. A problem is only reported, unless it prevents a wanted restore: then it is
        raised.
        """
        files, states = returned.files, dict[Reference, FileState]()
        try:
            if returned.error:
                raise returned.error
            await self._find(files, returned.references, states, restore=apply and self.wanted)
        except ThreefoldError as error:
            if apply and self.wanted:
                raise type(error)(
                    f"cannot restore the files of {files.name}: {error.message}",
                    hint=f"no row was changed; {error.hint or 'try again'}, or leave out --restore-files",
                ) from error
            unknown = states.keys() or returned.references
            problem = "; ".join(filter(None, (error.message, error.hint)))
            return _report(files.name, dict.fromkeys(unknown, FileState.UNKNOWN), limit, problem)
        return _report(files.name, states, limit) if states else None

    async def _find(
        self, files: ReferencedSet, references: list[Reference], states: dict[Reference, FileState], *, restore: bool
    ) -> None:
        """Record in ``states`` each referenced file that is missing or differs, and look for gone ones in the stores.

        With ``restore``, the files that are found there are written to the set's folder and checked again. Raises
        ThreefoldError if one cannot be written.
        """
        if not references:
            return
        self.progress.step("check-files", f"looking for the rows' files in {files.name}")
        folder = ReferencedFolder(live_root(files), follow=files.follow)
        states |= await asyncio.to_thread(_faulty, folder, references)
        if not (gone := [each for each, state in states.items() if state is FileState.LOST]):
            return
        async with AsyncExitStack() as stack:
            try:
                catalogue = await stack.enter_async_context(open_catalogue(files.stores))
            except NotFound:  # no agent has stored the set
                return
            moment, versions = catalogue.moment_at(self.at), dict[bytes, Version]()
            for reference in gone:
                needed = await _versions_for(catalogue, moment, folder, reference)
                if not needed and is_pattern(files.database):
                    needed = await _from_other_database(catalogue, moment, folder, reference)
                if needed:
                    versions |= needed
                    states[reference] = FileState.RESTORABLE
            if not (restore and versions):
                return
            chosen = as_tree(with_folders(catalogue, moment, versions))
            links = followed_folders(folder.root, files.follow)
            done = await restore_files(files.stores, catalogue, chosen, folder.root, self.progress, links=links)
        for note in done.notes():
            self.progress.note(note)
        if done.failed.count:
            raise ThreefoldError(done.problems()[0], hint="remove the cause")
        written = [each for each in gone if states[each] is FileState.RESTORABLE]
        wrong = await asyncio.to_thread(_faulty, folder, written)
        states |= {each: wrong.get(each, FileState.RESTORED) for each in written}


def _faulty(folder: ReferencedFolder, references: Sequence[Reference]) -> dict[Reference, FileState]:
    """Examine the referenced files in ``folder``, and return the state of each that is not as its row says."""
    return {each: _STATES[fault] for each in references if (fault := folder.examine(each))}


async def _versions_for(
    catalogue: Catalogue, moment: Moment, folder: ReferencedFolder, reference: Reference
) -> dict[bytes, Version]:
    """Return the stored versions that have to be restored, by path, so that a row finds its gone file again.

    They are the gone links that lead to the file, and the file itself if it is gone too. The result is empty if the
    stores lack one of them.
    """
    found, path = dict[bytes, Version](), folder.resolve(reference.path)
    while path and path not in found and (version := await _version_for(catalogue, moment, path, reference)):
        found[path] = version
        if version.kind is not Kind.LINK:
            return found
        path = folder.resolve(os.path.join(os.path.dirname(path), version.target))  # noqa: PTH118, PTH120 - bytes
        if path is None or await asyncio.to_thread(os.path.lexists, folder.root / os.fsdecode(path)):
            return found
    return {}


async def _from_other_database(
    catalogue: Catalogue, moment: Moment, folder: ReferencedFolder, reference: Reference
) -> dict[bytes, Version]:
    """Look for a gone file in the folders of the set's other databases, because its database may have been renamed.

    Only a row's checksum can prove that it is the same file. The result is as that of `_versions_for`.
    """
    if reference.digest is None or not (path := folder.resolve(reference.path)):
        return {}
    inner = path.partition(b"/")[2]
    for other in list(entries(catalogue, b"", None, max_paths=1)):
        version = await _version_for(catalogue, moment, other.path + b"/" + inner, reference)
        if version and version.kind is Kind.FILE:
            return {path: version._replace(path=path)}
    return {}


async def _version_for(catalogue: Catalogue, moment: Moment, path: bytes, reference: Reference) -> Version | None:
    """Find the stored version of ``path`` that fits the size and checksum in the row, or return None.

    The version of ``moment`` is tried first, but the path may have been overwritten before the row changed. With a
    checksum, any stored content can be verified. Without one, the version has to be an earlier one of the same history.
    """
    chosen, others = version_at(catalogue, moment, path), catalogue.versions(path)
    if chosen and chosen.kind is Kind.LINK:
        return chosen
    if reference.digest is None:
        others = [each for each in others[: others.index(chosen)] if each.line == chosen.line] if chosen else []
    fitting = [
        each
        for each in (chosen, *reversed(others))
        if each and each.kind is Kind.FILE and reference.size in {None, each.size}
    ]
    if reference.digest is None:
        return next(iter(fitting), None)
    tried = set()
    for version in fitting:
        if version.data not in tried and await _digest(catalogue, version, reference.algorithm) == reference.digest:
            return version
        tried.add(version.data)
    return None


async def _digest(catalogue: Catalogue, version: Version, algorithm: str) -> bytes:
    """Read a stored version of a file from the stores, and return its checksum by this ``algorithm``."""
    digest = hashlib.new(algorithm, usedforsecurity=False)
    for name in version.chunks:
        digest.update(*await catalogue.stores.chunks([(name, catalogue.place(name))]))
    return digest.digest()


def _report(name: str, states: Mapping[Reference, FileState], limit: int | None, problem: str = "") -> FilesReport:
    """Build the report on one set: the number of files in each state, and up to ``limit`` examples of each."""
    counts, examples = Counter[str](), []
    for path, state in dict.fromkeys((reference.path, state) for reference, state in states.items()):
        counts[state.value] += 1
        if counts[state.value] <= (limit or _EXAMPLES):
            examples.append(FileRow(shown(path), state))
    return FilesReport(name, problem=problem, examples=tuple(examples), **counts)
