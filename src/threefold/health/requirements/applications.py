"""What `threefold check` and `threefold status` say when the settings lack [[files]]. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import ManualPage, Remedy
from threefold.protect.applications.known_applications import Application, PresetFiles
from threefold.protect.applications.left_out import LeftOut

NO_FILES: Final = "Files outside the database (attachments, keys) are not protected."


def without_files(application: Application) -> Finding:
    """Warn that an application keeps files outside the database, and that the settings do not protect them."""
    needed = [each for each in application.files if not each.optional]
    holds = " and ".join(dict.fromkeys(each.holds for each in needed))
    cause = (
        f"{application.preset.name} in database {application.database} keeps {holds} in files outside the database, "
        "which are not protected"
    )
    places = "; ".join(f"{each.holds}: {each.where}" for each in needed)
    return Finding(
        f"files-unprotected/{application.database}",
        Severity.WARNING,
        cause,
        Remedy("add [[files]] (", ManualPage("docs/howto/protect-files.md"), f") for {places}"),
        subject="files",
    )


def of_left_out(gaps: Iterable[LeftOut]) -> list[Finding]:
    """Turn each gap in the protection of files into a warning, or into a note if the settings accept the gap."""
    return [
        Finding(each.reason.id, Severity.OK, f"accepted: {each.text}", subject="files", traits=(Trait.LIMIT,))
        if each.accepted
        else each.reason
        for each in gaps
    ]


def written_after_row(found: Iterable[Application]) -> list[Finding]:
    """Note each kind of file that an application writes after the commit of its row, so that a disaster can lose it.

    No setting removes this limit, so the finding is no warning.
    """
    return [
        Finding(
            f"files-after-row/{application.database}/{each.name}",
            Severity.OK,
            after_row_text(application, each),
            subject="files",
            traits=(Trait.LIMIT,),
        )
        for application in found
        for each in application.files
        if each.after_row
    ]


def after_row_text(application: Application, files: PresetFiles) -> str:
    """Explain that a disaster can leave an application's newest rows without the files that it writes later."""
    return (
        f"{application.preset.name} writes {files.holds} after their rows. The row's save does not wait for such a "
        "file, which is stored when it is closed, so a disaster can leave the newest rows without their files"
    )
