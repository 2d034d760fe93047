"""The section [calls]."""

from __future__ import annotations

from threefold.settings.values import Section


class Calls(Section):
    """`threefold calls`: moving telephone calls to the second contact centre."""
