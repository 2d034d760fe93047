"""Notes which settings a packaged Threefold has run, so that its removal can ask their primaries.

A stopped `threefold up` leaves neither a unit nor a process, while commits may still wait for it. The notes are links
in the user's home folder. A failure to write one stops nothing.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from threefold.kernel.installation import package_folder

_NOTES: Final = ".local/state/threefold/systems"


def note_in_use(config: Path) -> None:
    """Note that commits may wait for the system of these settings from now on."""
    if package_folder() is None:
        return
    config = config.resolve()
    with suppress(OSError):
        _release_mark(config).unlink()
    with suppress(OSError, KeyError):
        folder = Path(pwd.getpwuid(os.geteuid()).pw_dir, _NOTES)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        (folder / f"{crc32(bytes(config)):08x}").symlink_to(config)


def note_released(config: Path) -> None:
    """Note that the wait was taken back. Once Threefold's role is dropped, the primary cannot be asked."""
    if package_folder() is not None:
        with suppress(OSError):
            _release_mark(config).touch(exist_ok=False)


def was_released(config: Path) -> bool:
    """Whether the wait was taken back after the last `note_in_use`."""
    return _release_mark(config).exists()


def noted_systems() -> Iterator[tuple[Path, str]]:
    """List the settings files that still exist, each with the user who has run it. Only root sees those of all."""
    for user in pwd.getpwall():
        with suppress(OSError):
            links = sorted(Path(user.pw_dir, _NOTES).iterdir())
            yield from ((link.resolve(), user.pw_name) for link in links if link.is_file())


def _release_mark(config: Path) -> Path:
    return config.with_name(f".{config.stem}.released")
