"""The mark by which `threefold store replace` tells a running DRaaS server to begin the replacement in the settings.

A table with ``replaces`` is not enough: a person may have saved it in order to test the new store first.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.settings.sections.sections import Settings


def mark_file(settings: Settings) -> Path:
    return settings.folder / local_files.replacement_mark(settings.system.name)


def request_replacement(settings: Settings, joining: str) -> None:
    """Write the mark. If this user may not, the command goes on, and asks for a restart."""
    with suppress(OSError):
        replace_file(mark_file(settings), joining, mode=READABLE, durable=False)


def is_requested(settings: Settings, joining: str) -> bool:
    """Decide whether the mark names this store."""
    with suppress(OSError, UnicodeError):
        return mark_file(settings).read_text() == joining
    return False


def end_request(settings: Settings) -> None:
    with suppress(OSError):
        mark_file(settings).unlink()
