"""Finds the databases and the folders of known applications that no set covers, such as those added after the set-up.

The settings decide, together with the folders that this host shows. The files may be on another host, so a set whose
folder is absent or empty here is taken at its word.

`threefold init` looks for the folders of an application with the same functions, which block. Beside a preset's usual
paths, Odoo's own settings say where its folders are. What cannot be read is left out.
"""

from __future__ import annotations

import asyncio
import configparser
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Remedy
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.protect.applications.acceptance import quoted
from threefold.protect.applications.database_pattern import EVERY_DATABASE, excluded_in_each, includes, is_pattern
from threefold.protect.applications.known_applications import Application, PresetFiles, may_lack_files
from threefold.protect.applications.left_out import ADD_SET, DATABASE, FOLDER, Coverage, LeftOut, set_names

_TIMEOUT_S: Final = 2.0

_ODOO_SETTINGS: Final = ("odoo.conf", ".odoorc", "odoo-server.conf")
_ODOO_MODULES: Final = ("base", "web")  # a folder with one of them is part of Odoo itself
_ODOO_HOME: Final = ".local/share/Odoo"  # the default data_dir, below the home folder of Odoo's user


@dataclass(frozen=True, slots=True)
class Uncovered:
    """What the sets leave out now (``gaps``), and what they would leave out after a usual change (``notes``)."""

    gaps: tuple[LeftOut, ...] = ()
    notes: tuple[Finding, ...] = ()


async def find_uncovered(coverage: Coverage, found: Sequence[Application]) -> Uncovered:
    """Compare the sets with the applications, which are listed from the oldest on. Raises Unavailable."""
    if not found:
        return Uncovered()
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await asyncio.wrap_future(in_own_thread(_Search(coverage, found).run))
    except TimeoutError:
        cause = f"the application's folders did not answer within {_TIMEOUT_S:g} s"
        raise Unavailable(cause, hint="check their file systems") from None


class _Search:
    """One comparison of the sets with the applications. Its methods block."""

    def __init__(self, coverage: Coverage, found: Sequence[Application]) -> None:
        self._coverage = coverage
        self._found = found
        self._known = [path for paths in coverage.paths.values() for path in paths]
        # The sets for attachments, and not those for keys.
        self._sets = [
            name
            for name in coverage.sets
            if not may_lack_files([name]) and not any(map(os.path.isfile, self._paths(name)))
        ]

    def run(self) -> Uncovered:
        """Return the gaps and the notes."""
        databases = [self._database_gap(*each) for each in self._without_set()]
        folders = {gap.key: gap for application in self._found for gap in self._folder_gaps(application)}
        notes = () if databases else tuple(self._notes())[:1]  # a gap has the same remedy
        return Uncovered((*databases, *folders.values()), notes)

    def _paths(self, name: str) -> Sequence[Path]:
        """Return where the settings say that a set is. A bucket has no path."""
        return self._coverage.paths.get(name, ())

    def _needed(self) -> Iterator[tuple[Application, PresetFiles]]:
        """Yield each application with its attachments.

        A framework such as Django has no query, and may have no uploads. It counts once the system protects any.
        """
        for application in self._found:
            for files in application.files:
                if not (files.keys or files.optional) and (files.references or self._sets):
                    yield application, files

    def _without_set(self) -> list[tuple[Application, PresetFiles]]:
        """List the attachments that no set has.

        A set that names no database and fits no application stands for the oldest one that is left.
        """
        spare = [name for name in self._sets if name not in self._coverage.databases]
        left = []
        for application, files in self._needed():
            own = [name for name in self._sets if self._covers(name, application, files)]
            spare = [name for name in spare if name not in own]
            if not own:
                left.append((application, files))
        for name in spare:
            is_visible = any(map(has_entries, self._paths(name)))
            named = [(each, files) for each, files in left if files.name == name]
            # A visible set would have shown the folder of such a database.
            possible = [(each, files) for each, files in left if not (files.per_database and is_visible)]
            if takers := named or possible:
                left.remove(takers[0])
        return left

    def _covers(self, name: str, application: Application, files: PresetFiles) -> bool:
        """Decide whether a set has an application's attachments, by its `database`, its name or its folder."""
        database, setting = application.database, self._coverage.databases.get(name)
        if setting == database:
            return True
        if is_pattern(setting) and includes(setting, database):
            visible = list(filter(has_entries, self._paths(name)))
            return any(self._holds(name, each / database) for each in visible) if visible else files.per_database
        if setting is None and name != files.name and name in set_names(application, files):
            return True
        places = places_of(application, files, self._known) if files.per_database else []
        return any(self._holds(name, each) for each in places)

    def _holds(self, name: str, folder: Path) -> bool:
        """Decide whether a folder exists within a set, and is not excluded from it."""
        inside = next(filter(None, (path_within(folder, root) for root in self._paths(name))), None)
        if inside is None or not os.path.isdir(folder):  # noqa: PTH112 - it raises no error
            return False
        patterns = [each.removesuffix("/*").strip("/") for each in self._coverage.excluded.get(name, ())]
        names = {*inside.parts, *map(str, (inside, *inside.parents))} - {"."}
        return not any(fnmatchcase(each, pattern) for each in names for pattern in patterns)

    def _database_gap(self, application: Application, files: PresetFiles) -> LeftOut:
        """Describe a database whose attachments no set has."""
        database = application.database
        text = f"no set protects the {files.holds} of {application.preset.name} in database {database}"
        remedy = self._widening(files) or Remedy(
            ADD_SET, f" for {files.where}, with database = {quoted(database)} in that table"
        )
        return self._coverage.gap(DATABASE, database, text, remedy)

    def _notes(self) -> Iterator[Finding]:
        """Yield a note for each application whose next database would have no set."""
        for application, files in self._needed():
            if remedy := self._widening(files):
                cause = f"the {files.holds} of a new database of {application.preset.name} would not be protected"
                yield Finding(f"files-new-databases/{files.name}", Severity.NOTE, cause, remedy, subject="files")

    def _widening(self, files: PresetFiles) -> str:
        """Say how a set of one database's folder is extended to all databases, or return "" if there is no such set.

        Another `path` in the same set would hide its earlier versions from an undo, so the remedy adds a set.
        """
        if not files.per_database or EVERY_DATABASE in self._coverage.databases.values():
            return ""
        for name in self._sets:
            for path in self._paths(name)[:1]:
                if path.parent.name == files.name and not any(path_within(path.parent, each) for each in self._known):
                    exclude = ", ".join(map(quoted, excluded_in_each(files.exclude)))
                    return (
                        f"keep the [[files]] table {name}, and add a copy of it with "
                        f"name = {quoted(self._free_name(f'{files.name}s'))}, path = {quoted(str(path.parent))}, "
                        f"database = {quoted(EVERY_DATABASE)} and exclude = [{exclude}], then restart Threefold"
                    )
        return ""

    def _folder_gaps(self, application: Application) -> Iterator[LeftOut]:
        """Yield a gap for each folder that the application uses on this host, and that is in no set."""
        for files in application.files:
            for folder in folders_in_use(application, files, self._known):
                if not any(self._holds(name, folder) for name in self._coverage.sets):
                    text = f"no set protects the {files.holds} of {application.preset.name} in {folder}"
                    table = f"name = {quoted(self._free_name(files.name))}, path = {quoted(str(folder))}"
                    if files.exclude:
                        table += f", exclude = [{', '.join(map(quoted, files.exclude))}]"
                    yield self._coverage.gap(FOLDER, str(folder), text, Remedy(ADD_SET, f" with {table}"))

    def _free_name(self, name: str) -> str:
        """Return this name for a new set, with a number if the settings have it already."""
        numbered = (f"{name}-{number}" for number in range(2, len(self._coverage.sets) + 2))
        return next(each for each in (name, *numbered) if each not in self._coverage.sets)


def places_of(application: Application, files: PresetFiles, known: Sequence[Path]) -> list[Path]:
    """List where the application may keep these files, the most likely place first.

    ``known`` has the paths of the sets, which lead to the application's settings and to its other folders.
    """
    usual = [Path(os.path.expanduser(each)) for each in files.paths]  # noqa: PTH111 - it raises no error
    own = _places_of_odoo(application, files, known) if application.preset.name == "Odoo" else []
    return list(dict.fromkeys([*own, *usual]))


def folders_in_use(application: Application, files: PresetFiles, known: Sequence[Path]) -> list[Path]:
    """List the places of these files that have the preset's `sign`, such as a module in a folder of add-ons."""
    places = places_of(application, files, known) if files.sign else []
    return [each for each in places if has_sign(each, files)]


def has_sign(folder: Path, files: PresetFiles) -> bool:
    """Decide whether a folder's content shows that it holds these files."""
    return bool(files.sign and _matches(folder, files.sign))


def filestore_in(folder: Path) -> Path | None:
    """Return the filestore if the folder is Odoo's data_dir, and has nothing else but add-ons and sessions."""
    names = {each.name for each in _matches(folder, "*")} - {"addons", "sessions", "lost+found"}
    return folder / "filestore" if names == {"filestore"} else None


def path_within(path: Path, root: Path) -> Path | None:
    """Return a path relative to ``root``, by its name or by the targets of its links, or None if it is outside."""
    real, real_root = Path(os.path.realpath(path)), Path(os.path.realpath(root))
    if real.is_relative_to(real_root):
        return real.relative_to(real_root)
    return path.relative_to(root) if path.is_relative_to(root) else None


def has_entries(folder: Path) -> bool:
    """Decide whether this host has the folder with any content, and may read it."""
    with suppress(OSError), os.scandir(folder) as entries:
        return any(entries)
    return False


def _places_of_odoo(application: Application, files: PresetFiles, known: Sequence[Path]) -> list[Path]:
    """List the places that follow from `data_dir` and `addons_path`, and from a filestore among the ``known`` paths."""
    settings = _odoo_settings(application, known)
    data = list(_paths_in(settings, "data_dir"))
    for path in known:
        above = [each.parent for each in (path, path.parent) if each.name == "filestore"]
        data += above or [each for each in (path, path / _ODOO_HOME) if has_entries(each / "filestore")]
    if files.per_database:
        return [each / "filestore" / application.database for each in data]
    if not files.sign:
        return []
    addons = [*_paths_in(settings, "addons_path"), *(found for each in data for found in _matches(each, "addons/*"))]
    return [each for each in addons if not any(_matches(each, f"{name}/__manifest__.py") for name in _ODOO_MODULES)]


def _odoo_settings(application: Application, known: Sequence[Path]) -> list[Path]:
    """List the files that may be Odoo's settings: those in the sets, and those at the preset's usual paths."""
    usual = [Path(path) for each in application.files for path in each.paths]
    named = [each for each in (*known, *usual) if each.suffix == ".conf" or each.name in _ODOO_SETTINGS]
    inside = [each / name for each in known for name in _ODOO_SETTINGS]
    return list(filter(os.path.isfile, [*named, *inside]))


def _paths_in(settings: Iterable[Path], option: str) -> Iterator[Path]:
    """Yield the absolute paths that an option lists in these files of Odoo's settings."""
    for file in settings:
        parser = configparser.RawConfigParser(strict=False)
        with suppress(configparser.Error, UnicodeError):
            parser.read(file)
            values = map(str.strip, parser.get("options", option).split(","))
            yield from (Path(os.path.normpath(each)) for each in values if each.startswith("/") and each.isprintable())


def _matches(folder: Path, pattern: str) -> list[Path]:
    """List the paths in a folder that match a pattern."""
    with suppress(OSError):
        return sorted(folder.glob(pattern))
    return []
