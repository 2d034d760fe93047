"""Applies the settings to the judgement of protect/reports/survival.py, without a request. attack.py has the probe."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from threefold.health.checks.site_stores import site_finding
from threefold.protect.applications.acceptance import accepts
from threefold.protect.reports.survival import Kept, Survival
from threefold.settings.sections.sections import Settings

NO_LOCK: Final = "no-lock"


def survival_of(settings: Settings, kept: Sequence[Kept]) -> Survival | None:
    """Judge the stores of the settings, without one that is being replaced. Returns None before the first probe."""
    known = {each.store: each for each in kept}
    replaced = {store.replaces for store in settings.store}
    stores = tuple(known.get(each.name, Kept(each.name)) for each in settings.store if each.name not in replaced)
    return Survival(stores, has_locks=bool(settings.locked_stores)) if kept else None


def is_said_elsewhere(settings: Settings) -> bool:
    """Decide whether the finding about the stores at the site already says that an attacker would take them."""
    at_site = site_finding(settings)
    return at_site is not None and at_site.is_fault


def worth_saying(settings: Settings, survival: Survival | None) -> Survival | None:
    """Return the judgement, unless it is a warning that the settings accept or that another finding has."""
    if survival is None or survival.survives:
        return survival
    return None if is_said_elsewhere(settings) or accepts(settings.system.accept, survival.finding()) else survival
