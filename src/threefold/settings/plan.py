"""The section [plan]."""

from __future__ import annotations

from threefold.settings.values import Section


class Plan(Section):
    """`threefold plan serve`: the plan and the incidents at the second site."""
