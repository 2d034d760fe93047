"""The section [drill]."""

from __future__ import annotations

from threefold.settings.values import Section


class Drill(Section):
    """`threefold drill`: recoveries that prove the protection."""
