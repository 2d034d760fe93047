"""Spells findings for programs: the parts of an id, and the fields in JSON. Pure."""

from __future__ import annotations

import re

from threefold.kernel.output.finding import Finding


def slug(name: str) -> str:
    """Spell a fixed name as a part of an id: "wal-level" for "wal_level"."""
    return re.sub(r"[\W_]+", "-", name.lower()).strip("-")


def json_fields(finding: Finding) -> dict[str, str]:
    """Return the fields that a finding has in every JSON output."""
    return {
        "id": finding.id,
        "severity": finding.severity.value,
        "cause": finding.cause,
        "consequence": finding.consequence,
        "remedy": finding.remedy,
    }
