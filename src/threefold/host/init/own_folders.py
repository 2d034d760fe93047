"""Threefold's own folders, in which no production database belongs: they are deleted or moved with Threefold."""

from __future__ import annotations

from pathlib import Path

from threefold.host.init.service_state import service_state_dir
from threefold.recover.folder.lasting_place import parent_among
from threefold.settings.console_folder import STATE_DIR, console_folder_of
from threefold.settings.sections.sections import Settings


def own_parent(settings: Settings, folder: Path, *more: Path) -> Path | None:
    """The folder of the settings, the console or the services' state that contains ``folder``, also through a link."""
    console = console_folder_of(settings.console, settings.folder, None)
    states = [STATE_DIR, *STATE_DIR.parent.glob(f"{STATE_DIR.name}*"), service_state_dir()]
    return parent_among(folder, [settings.folder, *filter(None, states), *more, console])
