"""The sets of files in the settings, as the status and the monitoring judge them."""

from __future__ import annotations

from threefold.assembly.settings.sections import Settings
from threefold.engine.health.files_condition import WantedSet


def wanted_sets(settings: Settings) -> tuple[WantedSet, ...]:
    return tuple(
        WantedSet(each.name, each.path, each.standby, each.wait and each.standby in settings.files_standbys)
        for each in settings.files
    )
