"""Spells the command that protects an existing database again after `threefold down --release`."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from pathlib import Path

from threefold.kernel import local_files
from threefold.settings.home import admin_option


def note_services(folder: Path, *, were_removed: bool) -> None:
    """Note whether a release has removed services. Only hints depend on it, so a failure stops nothing."""
    with suppress(OSError):
        if were_removed:
            (folder / local_files.HAD_SERVICES).touch(exist_ok=False)
        else:
            (folder / local_files.HAD_SERVICES).unlink()


def protect_again(folder: Path, *, is_managed: bool = False) -> str:
    """Return the command that undoes the last release. With a manager such as Patroni, --admin sets no wait."""
    admin = "" if is_managed else f" {admin_option(folder)}"
    service = " --service" if os.path.lexists(folder / local_files.HAD_SERVICES) else ""
    return f"threefold up {shlex.quote(str(folder))}{admin}{service}"
