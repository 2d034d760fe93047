"""Threefold's own folders, in which no production database belongs: they are deleted or moved with Threefold."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from threefold.assembly.bootstrap.web import STATE_DIR, console_folder_of
from threefold.assembly.settings.sections import Settings
from threefold.engine.recover.folder.lasting_place import parent_among

SERVICE_STATE: Final = "THREEFOLD_STATE_DIR"  # in the console's unit: the state folder of the services


def service_state_dir() -> Path | None:
    """None unless this process belongs to the console's service."""
    return Path(os.environ[SERVICE_STATE]) if os.environ.get(SERVICE_STATE) else None


def production_dir(state_dir: Path) -> Path:
    """Where the console's service may put a production database. The pattern /var/lib/threefold* does not match it."""
    return state_dir.with_name(f"recovered-by-{state_dir.name}")


def own_parent(settings: Settings, folder: Path, *more: Path) -> Path | None:
    """The folder of the settings, the console or the services' state that contains ``folder``, also through a link."""
    console = console_folder_of(settings.console, settings.folder, None)
    states = [STATE_DIR, *STATE_DIR.parent.glob(f"{STATE_DIR.name}*"), service_state_dir()]
    return parent_among(folder, [settings.folder, *filter(None, states), *more, console])
