"""Recognises the findings about a store or a switch by their subjects, which `check --json` gives as names."""

from __future__ import annotations

from typing import Final

OF_A_STORE: Final = ("store ", "lock on ")  # how the subjects of store_requirements.py begin
OF_A_SWITCH: Final = ("recovery site", "recovery address")  # subjects that matter only with [recovery]
ANSWERS: Final = ": answers"  # how the subject of a store's first check ends


def store_named_in(subject: str) -> str:
    """Return the store that a finding with this subject is about, or "" if it is about something else."""
    for prefix in OF_A_STORE:
        if subject.startswith(prefix):
            return subject.removeprefix(prefix).partition(":")[0]
    return ""
