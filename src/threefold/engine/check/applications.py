"""What `threefold check` and `threefold status` say when the settings have no [[files]]. Pure."""

from __future__ import annotations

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
