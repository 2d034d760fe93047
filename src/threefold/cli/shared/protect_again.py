"""Spells the command that protects an existing database again after `threefold down --release`."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from threefold.kernel import local_files
from threefold.kernel.output.remedy import Command
from threefold.settings.home import superuser_of


def note_services(folder: Path, *, were_removed: bool) -> None:
    """Note whether a release has removed services. Only hints depend on it, so a failure stops nothing."""
    with suppress(OSError):
        if were_removed:
            (folder / local_files.HAD_SERVICES).touch(exist_ok=False)
        else:
            (folder / local_files.HAD_SERVICES).unlink()


def protect_again(folder: Path, *, is_managed: bool = False) -> Command:
    """Return the command that undoes the last release. With a manager such as Patroni, --admin sets no wait."""
    options = [] if is_managed else ["--admin", superuser_of(folder)]
    if os.path.lexists(folder / local_files.HAD_SERVICES):
        options.append("--service")
    return Command("up", folder, *options)
