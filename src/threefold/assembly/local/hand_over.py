"""Lets `threefold service install` take the servers of a running `threefold up`, one at a time.

The installation writes the names of servers into a file. `up` stops these, and does not start them again. The file
stays until `up` has ended, which tells `up` that the services continue its work.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_FILE: Final = "run/hand-over"


def request(folder: Path, names: Iterable[str]) -> None:
    """Ask `up` to give these servers up."""
    draft = (folder / _FILE).with_suffix(".new")
    draft.parent.mkdir(exist_ok=True)
    draft.unlink(missing_ok=True)
    with draft.open("x") as file:  # root writes here, and must not follow a link of the folder's owner
        file.write("".join(f"{name}\n" for name in names))
    draft.chmod(0o644)
    draft.replace(folder / _FILE)


def requested(folder: Path) -> list[str] | None:
    """The servers that the services take; None unless a hand-over has begun."""
    try:
        return (folder / _FILE).read_text().split()
    except OSError:
        return None


def clear(folder: Path) -> None:
    with suppress(OSError):
        (folder / _FILE).unlink()
