"""Finds the folders of a known application on this host, for `threefold init` and for the search for gaps. Blocks.

Beside a preset's usual paths, Odoo's own settings say where its folders are. What cannot be read is left out.
"""

from __future__ import annotations

import configparser
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.protect.applications.known_applications import Application, PresetFiles

_ODOO_SETTINGS: Final = ("odoo.conf", ".odoorc", "odoo-server.conf")
_ODOO_MODULES: Final = ("base", "web")  # a folder with one of them is part of Odoo itself
_ODOO_HOME: Final = ".local/share/Odoo"  # the default data_dir, below the home folder of Odoo's user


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
