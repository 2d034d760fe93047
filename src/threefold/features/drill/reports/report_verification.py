"""Verifies the reports in a folder: alone with a public key, or against the stores as well."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.features.drill.reports import chain
from threefold.features.drill.reports.archive import (
    ReportArchive,
    folder_entries,
    is_report,
    read_report,
    report_folders,
)
from threefold.features.drill.reports.chain import Problem
from threefold.features.drill.reports.report_summary import ReportSummary, number_of
from threefold.features.drill.reports.signed_files import FILE_NAMES, Examined, PublicKey, examine
from threefold.kernel.errors import BadInput, Damaged, Unavailable
from threefold.kernel.output.words import plural

HINTS: Final = {
    "missing": "`threefold drill list --fetch` copies missing reports from the stores",
    "changed": "move a changed report away; `threefold drill list --fetch` then copies it from the stores",
    "reordered": "give each report's folder the name of the report in it",
    "foreign": "check that the key is this system's: `threefold drill public-key` prints all of its keys",
    "damaged": "run `threefold store repair`; `threefold drill list --fetch` stores a lost report again",
    "unknown": "see `threefold status`; --public-key FILE checks only the files",
}


@dataclass(frozen=True, slots=True)
class Selection:
    """The folders to verify. ``single``: one report was named, and the others are the reports before it."""

    folders: tuple[Path, ...]
    single: bool = False


@dataclass
class Verification:
    """The result of verifying drill reports.

    ``reports`` is keyed by the names of their folders. ``compared`` says that they were compared with the stores, which
    know the newest report.
    """

    reports: dict[str, Examined]
    problems: list[Problem] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    compared: bool = False

    @property
    def summaries(self) -> list[ReportSummary]:
        return chain.authentic(self.reports)

    @property
    def newest_number(self) -> int:
        return max((each.number for each in self.summaries), default=0)

    @property
    def verdict(self) -> str:
        """Follows "Verified:" or "Verification failed:"."""
        if self.problems:
            return f"{plural(len(self.problems), 'problem')}."
        stores = ", and compared with the stores" if self.compared else ""
        return f"{plural(len(self.summaries), 'report')}, signed and unchanged{stores}."

    def is_duplicate(self, folder: str) -> bool:
        """Whether the folder has a report that is also present under its own name."""
        summary = self.reports[folder].summary
        return summary is not None and summary.name != folder and summary.name in self.reports


def select(path: Path, *, alone: bool = False) -> Selection:
    """Find the report folders to verify for the path that the user gave.

    ``path`` is a report's file or folder, a folder of reports, or the folder above that. Raises BadInput.
    """
    if not path.exists():
        raise BadInput(f"{path} not found", hint="name the folder of a report, or the folder that has all of them")
    if not path.is_dir() and path.name not in FILE_NAMES:
        raise BadInput(
            f"{path} is not a file of a report",
            hint=f"unpack an archive first, and name the report's folder, which has {', '.join(FILE_NAMES)}",
        )
    folder = (path if path.is_dir() else path.parent).resolve()
    inside = report_folders(folder) if path.is_dir() else []
    if is_report(folder) and (number_of(folder.name) or not inside):
        return Selection((folder,) if alone else (*_before(folder), folder), single=True)
    if not inside:
        systems = [each for each in folder_entries(folder) if each.is_dir() and report_folders(each)]
        if len(systems) > 1:
            raise BadInput(f"{path} has the reports of {len(systems)} systems", hint=f"name one, such as {systems[0]}")
        inside = report_folders(systems[0]) if systems else []
    return Selection(tuple(inside))


def _before(folder: Path) -> list[Path]:
    number = number_of(folder.name)
    others = [each for each in report_folders(folder.parent) if each != folder]
    return [each for each in others if (own := number_of(each.name)) and (number is None or own < number)]


def verify_files(
    selection: Selection, trusted: Sequence[PublicKey], *, follow_endorsements: bool, links: bool
) -> Verification:
    """Verify the selected reports on disk against the trusted keys, and with ``links`` also their chain.

    Raises BadInput if a file cannot be read.
    """
    reports = {
        folder.name: examine(read_report(folder), trusted, follow_endorsements=follow_endorsements)
        for folder in selection.folders
    }
    found = Verification(reports, list(chain.own_problems(reports)))
    if links:
        found.problems += chain.link_problems(reports)
    if links and not selection.single and not found.problems and (fork := chain.fork_warning(found.summaries)):
        found.warnings.append(fork)
    for key in dict.fromkeys(each.summary.key for each in reports.values() if each.summary and each.endorsed):
        found.warnings.append(
            f"the key has changed to {key}. It comes with the reports, and is accepted because the key before it has "
            "signed it. If that key was stolen, this proves nothing: ask the operator for the current public key"
        )
    for folder in selection.folders:
        if number_of(folder.name) is None and found.is_duplicate(folder.name):
            found.warnings.append(f"{folder.name} is a copy of another report here")
        if others := [each.name for each in folder_entries(folder) if each.name not in FILE_NAMES]:
            found.warnings.append(f"{folder.name} has files that the signature does not cover: {', '.join(others[:5])}")
    return found


async def verify_with_stores(selection: Selection, archive: ReportArchive, *, alone: bool = False) -> Verification:
    """Verify the selected reports with the system's own keys, and compare them with those in the stores.

    With ``alone``, the chain is not checked. Raises BadInput if a file cannot be read.
    """
    found = verify_files(selection, archive.keys, follow_endorsements=False, links=not alone)
    await compare_with_stores(found, archive, single=selection.single or alone)
    return found


async def verify_everywhere(archive: ReportArchive) -> Verification:
    """All reports of a system. Those that the folder lacks are checked in the stores: drills may run on another host.

    Raises BadInput if a file cannot be read.
    """
    reports = {each.name: examine(read_report(each), archive.keys) for each in report_folders(archive.folder)}
    with suppress(Unavailable):  # the comparison reports this, and the damage
        for name in sorted((await archive.stored.listing()).reports - reports.keys()):
            with suppress(Damaged):
                reports[name] = examine((await archive.read_stored(name))[0], archive.keys)
    found = Verification(reports, [*chain.own_problems(reports), *chain.link_problems(reports)])
    await compare_with_stores(found, archive, single=False)
    return found


async def compare_with_stores(found: Verification, archive: ReportArchive, *, single: bool) -> None:
    """Verify the stored reports, and find those that only one side has. ``single``: ignore the further ones."""
    local = {each.name: each for each in found.summaries}
    reported = {problem.report for problem in found.problems}
    try:
        listing = await archive.stored.listing()
        for name in listing.names:
            if name in local or not single:
                found.problems += await _stored_problems(archive, name, local.get(name), name in reported)
    except Unavailable:
        text = "too few of them answer, so the reports were not compared with them"
        found.problems.append(Problem("the stores", "unknown", text))
        return
    found.compared = True
    for name in sorted(local.keys() - set(listing.names)):
        found.warnings.append(f"report {name} is not in the stores; `threefold drill list --fetch` stores it")


async def _stored_problems(
    archive: ReportArchive, name: str, local: ReportSummary | None, reported: bool
) -> list[Problem]:
    try:
        _, stored = await archive.read_stored(name)
    except Damaged as error:
        return [Problem(name, "damaged", f"in the stores: {error.message}")]
    if local is None:
        return [] if reported else [Problem(name, "missing", "the stores have it, and the folder does not")]
    return [] if local.sha256 == stored.sha256 else [Problem(name, "changed", "the stores have another version")]
