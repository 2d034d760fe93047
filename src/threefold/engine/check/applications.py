"""What `threefold check` and `threefold status` say when the settings lack [[files]]. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from threefold.engine.check.rules import Level, PreflightFinding
from threefold.engine.health.applications import Application

NO_FILES: Final = "Files outside the database (attachments, keys) are not protected."


def without_files(application: Application) -> PreflightFinding:
    needed = [each for each in application.files if not each.optional]
    holds = " and ".join(dict.fromkeys(each.holds for each in needed))
    detail = (
        f"{application.preset.name} in database {application.database} keeps {holds} in files outside the database, "
        "which are not protected"
    )
    places = "; ".join(f"{each.holds}: {each.where}" for each in needed)
    return PreflightFinding("files", Level.WARNING, detail, f"add [[files]] (docs/howto/protect-files.md) for {places}")


def without_keys(found: Iterable[Application], sets: Collection[str]) -> list[PreflightFinding]:
    """Warns if all ``sets`` have the names that `threefold init` gives to attachments. Any other may have the keys."""
    applications = list(found)
    attachments = {
        name
        for application in applications
        for each in application.files
        if not each.keys
        for name in (each.name, f"{each.name}-{application.database}")
    }
    if not sets or not attachments.issuperset(sets):
        return []
    only_keys = (
        replace(each, preset=replace(each.preset, files=tuple(part for part in each.preset.files if part.keys)))
        for each in applications
    )
    return [without_files(each) for each in only_keys if each.needs_files]
