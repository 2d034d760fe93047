"""Waits for the findings of `status`, and accepts them as an administrator does."""

from __future__ import annotations

import tomllib
from fnmatch import fnmatchcase
from typing import Any

from tests.support.waiting import Failed
from tests.system.life.world import Site, World


def until_reported(site: Site, pattern: str) -> list[str]:
    """Waits for reasons whose id matches the pattern, and returns their ids. Monitoring must get no OK then."""
    status = site.until_status(f"finding {pattern}", lambda status: _matching(status, pattern))
    if not site.threefold("status --check").code():
        raise Failed(f"status --check is OK despite {status['reasons']}")
    return _matching(status, pattern)


def until_ended(world: World, site: Site, pattern: str) -> None:
    """Waits until the site is protected without such a reason, and has no reason that it lacked before the step."""

    def has_ended(status: dict[str, Any]) -> bool:
        is_as_before = set(_matching(status, "*")) <= world.known_findings
        return bool(status.get("protected")) and is_as_before and not _matching(status, pattern)

    site.until_status(f"end of {pattern}", has_ended)


def current(site: Site) -> set[str]:
    return set(_matching(site.status(), "*"))


def accept(site: Site, ids: list[str]) -> None:
    accepted = tomllib.loads(site.settings.read_text())["system"].get("accept", [])
    site.configure("system", accept=[*accepted, *ids])


def _matching(status: dict[str, Any], pattern: str) -> list[str]:
    return [each["id"] for each in status.get("reasons", ()) if fnmatchcase(each.get("id", ""), pattern)]
