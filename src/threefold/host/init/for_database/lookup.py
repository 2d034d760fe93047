"""Looks for the files of some rows in a folder as a drill does, and finds the links that `follow` must name. Blocks."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.health.requirements.files_survey import Survey, survey
from threefold.host.init.for_database.stores import overlap
from threefold.kernel.clock import SystemClock
from threefold.protect.files.rows.references import Fault, Findings, Folder, Reference
from threefold.protect.files.sources.source import excluding

MAX_FOLLOWED: Final = 20  # with more links, their targets need a set of their own
_SURVEY_S: Final = 3.0
_CHECKSUMS_S: Final = 5.0  # then only the sizes are compared


@dataclass(frozen=True, slots=True)
class Lookup:
    """Describes a proposed folder. ``own``: Threefold's folders, into which no link is followed."""

    root: Path
    own: Sequence[Path] = ()

    def folder_for(self, rows: Sequence[Reference]) -> Folder:
        """Follow each link that leads out of the folder, and behind which a row has its file."""
        folder = Folder(self.root)
        for row in rows:
            if len(folder.follow) < MAX_FOLLOWED and folder.examine(row, checksums=False) is Fault.OUTSIDE:
                wider = self._following(folder, row.path)
                folder = folder if wider.examine(Reference(row.path)) else wider
        return folder

    def count_present(self, rows: Sequence[Reference]) -> int:
        """Count the rows that have a file, of any content."""
        folder = self.folder_for(rows)
        return sum(folder.examine(Reference(each.path)) is None for each in rows)

    def survey(self, exclude: Sequence[str], follow: Sequence[str] = (), others: Sequence[Path] = ()) -> Survey:
        """Look through the folder for a limited time. ``others``: the paths of the other sets."""
        clock = SystemClock()
        until = clock.monotonic() + _SURVEY_S
        try:
            return survey(self.root, excluding(exclude), lambda: clock.monotonic() < until, follow, others)
        except OSError:
            return Survey(complete=False)

    def _following(self, folder: Folder, path: bytes) -> Folder:
        """Add the links on the way to this path, as far as the settings can name them."""
        names = [each for each in os.fsdecode(path).removeprefix(f"{self.root}/").split("/") if each not in {"", "."}]
        for count in range(1, len(names) + 1):
            link = "/".join(names[:count])
            if ".." in names or not link.isprintable():
                break
            if link not in folder.follow and os.path.islink(self.root / link):  # noqa: PTH114 - it raises no error
                target = Path(os.path.realpath(self.root / link))
                taken = (Path(os.path.realpath(self.root / each)) for each in ("", *folder.follow))
                if not any(overlap(target, each) for each in (*self.own, *taken)):
                    folder = replace(folder, follow=(*folder.follow, link))
        return folder


def compare(folder: Folder, rows: Sequence[Reference]) -> Findings:
    """Compare each row with its file."""
    clock, findings = SystemClock(), Findings()
    until = clock.monotonic() + _CHECKSUMS_S
    for row in rows:
        checksums = clock.monotonic() < until
        findings.add(row, folder.examine(row, checksums=checksums), checksums=checksums)
    return findings
