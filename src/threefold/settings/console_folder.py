"""Where the console keeps its files. Commands that only need these paths do not import a web server for them."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.settings.sections.web_sections import ConsoleSection

STATE_DIR: Final = Path("/var/lib/threefold")


def console_folder_of(section: ConsoleSection, settings_folder: Path, config: Path | None) -> Path:
    """Return the folder in which the console keeps its links, jobs and copies.

    ``config`` is the settings file of the console's one system, or None for all systems in ``settings_folder``.
    """
    if section.folder is not None:
        return settings_folder / section.folder.expanduser()
    name = local_files.CONSOLE
    if config is not None and config.stem != Path(local_files.SETTINGS).stem:
        name += f"-{config.stem}"
    return (STATE_DIR if settings_folder.is_relative_to("/etc") else settings_folder) / name


def copies_folder(console_folder: Path, system: str) -> Path:
    return console_folder.absolute() / "copies" / system
