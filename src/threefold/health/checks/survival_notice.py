"""Decides whether the judgement of protect/reports/survival.py is worth saying. attack.py has the probe."""

from __future__ import annotations

from typing import Final

from threefold.health.checks.site_stores import site_finding
from threefold.protect.applications.acceptance import accepts
from threefold.protect.reports.survival import Survival
from threefold.settings.sections.sections import Settings

NO_LOCK: Final = "no-lock"


def is_said_elsewhere(settings: Settings) -> bool:
    """Decide whether the finding about the stores at the site already says that an attacker would take them."""
    at_site = site_finding(settings)
    return at_site is not None and at_site.is_fault


def worth_saying(settings: Settings, survival: Survival | None) -> Survival | None:
    """Return the judgement, unless it is a warning that the settings accept or that another finding has."""
    if survival is None or survival.survives:
        return survival
    return None if is_said_elsewhere(settings) or accepts(settings.system.accept, survival.finding()) else survival
