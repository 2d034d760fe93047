"""The scenarios for which the plan has steps and scripts. Pure. The keys are stored."""

from __future__ import annotations

from typing import Final

SCENARIOS: Final = {
    "site-lost": "The main site is lost",
    "database-down": "The database is down",
    "data-damaged": "Data is damaged or deleted",
    "attack": "An attack or ransomware",
    "centre-lost": "The contact centre is lost",
    "other": "Another disruption",
}
