"""The sets of files in the settings, as the status and the monitoring judge them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from threefold.assembly.settings.sections import Settings
from threefold.engine.files.hold import check_hold, hold_file
from threefold.engine.health.files_condition import Cause, SetCondition, WantedSet
from threefold.engine.health.protection import Protection, Reason
from threefold.kernel.errors import Refused


def wanted_sets(settings: Settings) -> tuple[WantedSet, ...]:
    return tuple(
        WantedSet(each.name, each.path, each.standby, each.wait and each.standby in settings.files_standbys)
        for each in settings.files
    )


def with_holds(settings: Settings, sets: Sequence[SetCondition], timeline: int) -> tuple[SetCondition, ...]:
    """Names the hold that keeps a set's agent from connecting, if `recover` has written it on this host. Blocks."""

    def explained(each: SetCondition) -> SetCondition:
        file = hold_file(settings.folder, settings.system.name, each.wanted.name)
        try:
            check_hold(file, settings.path(Path(each.wanted.path)), timeline, end=False)
        except Refused as error:
            reason = Reason(Protection.UNPROTECTED, f"new files are not protected: {error.message}", error.hint)
            return replace(each, faults={Cause.NO_AGENT: reason})
        return each

    return tuple(explained(each) if each.runs is False else each for each in sets)
