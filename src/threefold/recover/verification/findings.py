"""Builds the findings of `threefold verify`. The subject of each is the key of a stored object. Pure.

A finding is critical if some recovery point is not restorable. One about a single store's copy is a warning.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.finding_format import json_fields

_COPY: Final = "copy-"


def unrestorable(kind: str, key: str, cause: str, remedy: str = "take a new snapshot") -> Finding:
    """Report that a recovery point is not restorable because of the object ``key``."""
    return Finding(f"{kind}/{key}", Severity.CRITICAL, cause, remedy, subject=key)


def bad_copy(state: str, store: str, key: str, cause: str, remedy: str) -> Finding:
    """Report one store's copy of the object ``key``, whose ``state`` is "missing", "damaged" or "unknown"."""
    return Finding(f"{_COPY}{state}/{store}/{key}", Severity.WARNING, cause, remedy, subject=key)


def store_of(finding: Finding) -> str:
    """Return the store whose copy the finding is about, or "" if it concerns all stores."""
    return finding.id.split("/")[1] if finding.kind.startswith(_COPY) else ""


def costs_recovery(finding: Finding) -> bool:
    """Tell whether the finding makes some recovery point unrestorable."""
    return finding.severity is Severity.CRITICAL


def problem_record(finding: Finding) -> dict[str, str | bool]:
    """Return the finding as an item of ``problems`` in `threefold verify --json`."""
    return {
        "store": store_of(finding),
        "key": finding.subject,
        "what": finding.text,
        "costs_recovery": costs_recovery(finding),
        **json_fields(finding),
    }
