"""Lets `threefold service install` take the servers of a running `threefold up`, one at a time.

The installation writes the names of servers into a file. `up` stops these, and starts one again only if its name
leaves the file. The last name is `UP`, which tells `up` that the services continue its work.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.process.planned import handed_over

UP: Final = "threefold-up"


def request(folder: Path, names: Iterable[str]) -> None:
    """Ask `up` to give these servers up."""
    (folder / local_files.HAND_OVER).parent.mkdir(exist_ok=True)
    replace_file(folder / local_files.HAND_OVER, "".join(f"{name}\n" for name in names), mode=READABLE, durable=False)


def requested(folder: Path) -> list[str]:
    """The servers that the services take."""
    return handed_over(folder)


def is_complete(folder: Path) -> bool:
    """Whether the services are ready for the end of `up`."""
    return UP in requested(folder)


def clear(folder: Path) -> None:
    with suppress(OSError):
        (folder / local_files.HAND_OVER).unlink()
