"""Answers whether Threefold itself starts the PostgreSQL of a data folder, which then needs no service of its own."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from threefold.assembly.local.home import Home
from threefold.assembly.settings.sections import Settings


def run_by(settings: Settings, folder: Path) -> Literal["up", "standby"] | None:
    """The command that starts this folder's server. The agent of a warm standby starts only that of the active site."""
    home = Home(settings.folder, settings)
    sites = [settings.path(each).resolve() for each in (settings.system.data_dir, settings.recovery.data_dir) if each]
    if home.owns_primary and folder.resolve() == home.primary.resolve():
        return "up"
    return "standby" if settings.recovery.standby == "warm" and folder.resolve() in sites else None
