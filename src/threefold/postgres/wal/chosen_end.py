"""The sign that a timeline was left on purpose, before the end of the log. Pure.

`threefold recover` appends `CHOSEN_END` to the new timeline's history file when the user names a target. PostgreSQL
copies that file into those of later timelines, so the line refers only to the entry above it.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

CHOSEN_END: Final = "# threefold recover: chosen end"


def chosen_ends(history_file: bytes) -> set[int]:
    """Return the timelines in a history file that a recovery has left at a target that the user chose."""
    lines = history_file.decode(errors="replace").splitlines()
    above = (before.partition("\t")[0] for before, line in pairwise(lines) if line == CHOSEN_END)
    return {int(each) for each in above if each.isdecimal()}
