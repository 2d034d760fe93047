"""Signs a drill's report, adds it to the chain, and keeps it in the local folder and in the stores.

The local folder has one subfolder for each report.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.features.drill.drill_result import DrillResult
from threefold.features.drill.reports.chain import fork_warning
from threefold.features.drill.reports.drill_schedule import DrillHistory, DrillSchedule, Due, day_of
from threefold.features.drill.reports.report_summary import ReportSummary, in_order, number_of
from threefold.features.drill.reports.signed_files import FILE_NAMES, Files, ReportSigner, examine
from threefold.features.drill.reports.stored_reports import ReportListing, StoredReports
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, ThreefoldError, Unavailable
from threefold.kernel.parsing.text_file import cannot_read
from threefold.storage.stores.store import ObjectStore

_MAX_FILE_BYTES: Final = 256 * 2**20

_LISTING_TIMEOUT_S: Final = 10.0


def is_report(folder: Path) -> bool:
    """Whether the folder has the name of a report, or one of its files."""
    if not os.path.isdir(folder):  # noqa: PTH112 - Path.is_dir raises PermissionError
        return False
    return number_of(folder.name) is not None or any(os.path.lexists(folder / name) for name in FILE_NAMES)


def folder_entries(folder: Path) -> list[Path]:
    """Sorted, without hidden ones; empty if the folder does not exist. Raises BadInput."""
    try:
        return sorted(each for each in folder.iterdir() if not each.name.startswith("."))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise cannot_read(folder, error) from None


def report_folders(folder: Path) -> list[Path]:
    """Return the subfolders of ``folder`` that hold a drill report. Raises BadInput."""
    return [each for each in folder_entries(folder) if is_report(each)]


def read_report(folder: Path) -> dict[str, bytes]:
    """The files of a report that exist. A file is cut at a size that no report has. Raises BadInput."""
    files = {}
    for path in (folder / name for name in FILE_NAMES):
        try:
            if path.is_file():
                with path.open("rb") as file:
                    files[path.name] = file.read(min(path.stat().st_size, _MAX_FILE_BYTES))
        except OSError as error:
            raise cannot_read(path, error) from None
    return files


def write_report(folder: Path, files: Files) -> None:
    """Create a report's folder with all files, or not at all. Raises BadInput.

    As root, it gives the report to the owner of the folder above, who runs the scheduled drills.
    """
    temporary = folder.with_name(f".{folder.name}.{os.getpid()}")
    try:
        temporary.mkdir(parents=True, exist_ok=True)
        for name, data in files.items():
            with (temporary / name).open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        if os.geteuid() == 0 and (owner := folder.parent.stat()).st_uid != 0:
            for path in (*(temporary / name for name in files), temporary):
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
        temporary.rename(folder)
    except OSError as error:
        shutil.rmtree(temporary, ignore_errors=True)
        raise BadInput(
            f"cannot write {folder}: {(error.strerror or 'unknown reason').lower()}",
            hint="make the folder writable, or set another one as [drill] reports",
        ) from None


@dataclass
class KnownReports:
    """What is known of the reports. ``summaries``: of the intact ones, by name. ``local``: those in the folder.

    ``listing``: None if the stores did not answer. ``trouble``: why they did not, or why a later request failed.
    ``names``: of all reports, also damaged ones.
    """

    summaries: dict[str, ReportSummary] = field(default_factory=dict)
    local: set[str] = field(default_factory=set)
    names: set[str] = field(default_factory=set)
    listing: ReportListing | None = None
    trouble: str = ""
    warnings: list[str] = field(default_factory=list)
    fetched: list[str] = field(default_factory=list)
    uploaded: list[str] = field(default_factory=list)

    @property
    def ordered(self) -> list[ReportSummary]:
        return in_order(self.summaries.values())

    @property
    def all_warnings(self) -> list[str]:
        """Return ``warnings``, and a further one if the list may be incomplete or the chain has forked."""
        if self.trouble:
            last = f"{self.trouble}, so the stores may have further reports"
        else:
            last = fork_warning(self.ordered) if self.names == self.summaries.keys() else ""
        return [each for each in dict.fromkeys([*self.warnings, last]) if each]

    def places(self, name: str) -> list[str]:
        return ["here"] * (name in self.local) + ["stores"] * bool(self.is_stored(name))

    def is_stored(self, name: str) -> bool | None:
        """Return whether the stores have the report ``name``, or None if that is unknown."""
        return None if self.listing is None else name in self.listing.reports or name in self.uploaded


@dataclass(frozen=True, slots=True)
class KeptReport:
    """A new report. ``stored``: whether two stores have it. ``next_due``: a date."""

    folder: Path
    name: str
    number: int
    sha256: str
    stored: bool
    next_due: str
    warnings: tuple[str, ...]


class ReportArchive:
    """The reports of one system. A failure of the stores never raises an error while the folder works."""

    def __init__(
        self,
        folder: Path,
        system: str,
        schedule: DrillSchedule,
        *,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
    ) -> None:
        self.folder = folder
        self.schedule = schedule
        self.stored = StoredReports(stores, keyring, clock)
        self.keys = ReportSigner(keyring, system).known
        self._system = system
        self._keyring = keyring
        self._clock = clock

    async def due(self) -> Due:
        """Whether a scheduled drill starts now. Also stores the reports that only the folder has."""
        inventory = await self.inventory()
        await self.upload(inventory)
        return self.schedule.due(DrillHistory.of(inventory.ordered), self._clock.now())

    async def keep(self, result: DrillResult) -> KeptReport:
        """Write the report of a drill. Raises BadInput if neither the folder nor the stores accept it."""
        inventory = await self.inventory()
        summary, files = self._sign(result, inventory)
        folder, unwritten = self.folder / summary.name, None
        try:
            write_report(folder, files)
        except BadInput as error:
            unwritten = error
        await self.upload(inventory)
        await self._put(inventory, summary, files)
        stored = summary.name in inventory.uploaded
        if unwritten and not stored:
            raise unwritten
        if unwritten:
            inventory.warnings.append(f"{unwritten.message}; the report is in the stores: threefold drill list --fetch")
        elif stored:
            await self._complete(inventory, summary)
        else:
            inventory.warnings.append(
                f"the report is only on this machine ({inventory.trouble or 'the stores did not accept it'}); the next "
                "`threefold drill run` or `threefold drill list --fetch` stores it"
            )
        warnings = tuple(dict.fromkeys(inventory.warnings))
        return KeptReport(folder, summary.name, summary.number, summary.sha256, stored, summary.next_due, warnings)

    async def inventory(self) -> KnownReports:
        """Read the folder, and the summaries of the other reports from the stores. Changes nothing."""
        inventory = KnownReports()
        self._read_folder(inventory)
        async with _noting_failure(inventory), asyncio.timeout(_LISTING_TIMEOUT_S):
            inventory.listing = await self.stored.listing()
        await self._read_summaries(inventory)
        return inventory

    async def upload(self, inventory: KnownReports) -> None:
        """Store the intact reports that only the folder has."""
        if (listing := inventory.listing) is None:
            return
        for name in sorted(inventory.local - (listing.reports & listing.summaries)):
            await self._put(inventory, inventory.summaries[name], read_report(self.folder / name))

    async def fetch(self, inventory: KnownReports) -> None:
        """Copy the reports that the folder lacks from the stores. It replaces no file. Raises BadInput."""
        for name in sorted(inventory.listing.reports if inventory.listing else ()):
            if inventory.trouble or (self.folder / name).exists():
                continue
            files = None
            async with _noting_failure(inventory, name):
                files, _ = await self.read_stored(name)
            if files:
                write_report(self.folder / name, files)
                inventory.local.add(name)
                inventory.fetched.append(name)

    async def read(self, name: str) -> tuple[Files, ReportSummary]:
        """A verified report from the folder, or else from the stores. Raises what `read_stored` raises."""
        with suppress(BadInput):
            files = read_report(self.folder / name)
            found = examine(files, self.keys)
            if found.summary is not None and found.summary.name == name and not found.problem:
                return files, found.summary
        return await self.read_stored(name)

    async def read_stored(self, name: str) -> tuple[Files, ReportSummary]:
        """A verified report from the stores. Raises Damaged, also if it is absent; Unavailable."""
        files = await self.stored.files(name)
        if files is None:
            raise Damaged("the stores no longer have it")
        found = examine(files, self.keys)
        if found.problem or found.summary is None or found.summary.name != name:
            raise Damaged(found.problem or "it contains another report")
        return files, found.summary

    def _sign(self, result: DrillResult, inventory: KnownReports) -> tuple[ReportSummary, Files]:
        from threefold.features.drill.reports.contents import write_files  # noqa: PLC0415 - reportlab is slow to import

        earlier = inventory.ordered
        began = datetime.fromisoformat(result.began_at)
        passed_at = began if result.outcome == "passed" else DrillHistory.of(earlier).passed_at
        next_due = day_of(self.schedule.due_at(passed_at) or began)
        result = replace(result, scope=replace(result.scope, next_due=next_due))
        number = 1 + max((number_of(name) or 0 for name in inventory.names), default=0)
        signer = ReportSigner(self._keyring, self._system, {each.key for each in earlier})
        return write_files(result, number, earlier, signer, stores_reached=not inventory.trouble)

    async def _complete(self, inventory: KnownReports, summary: ReportSummary) -> None:
        """Find a report that another machine wrote meanwhile, and fetch those that the folder lacks."""
        inventory.summaries[summary.name] = summary
        async with _noting_failure(inventory), asyncio.timeout(_LISTING_TIMEOUT_S):
            inventory.listing = await self.stored.listing()
        await self._read_summaries(inventory)
        if warning := fork_warning(inventory.ordered):
            inventory.warnings.append(warning)
        try:
            await self.fetch(inventory)
        except BadInput as error:
            inventory.warnings.append(error.message)
        if inventory.fetched:
            numbers = ", ".join(str(number_of(name)) for name in inventory.fetched)
            inventory.warnings.append(f"earlier reports were missing from the folder, and were fetched: {numbers}")

    def _read_folder(self, inventory: KnownReports) -> None:
        try:
            folders = [each for each in report_folders(self.folder) if number_of(each.name)]
        except BadInput as error:
            inventory.warnings.append(error.message)
            return
        for folder in folders:
            try:
                found = examine(read_report(folder), self.keys)
            except BadInput as error:
                inventory.warnings.append(error.message)
                continue
            if found.summary:
                inventory.summaries[found.summary.name] = found.summary
                inventory.names.add(found.summary.name)
            if found.summary and found.summary.name == folder.name and not found.problem:
                inventory.local.add(folder.name)
            else:
                problem = found.problem or "it contains another report"
                inventory.warnings.append(f"{folder}: {problem}; run `threefold drill verify`")

    async def _read_summaries(self, inventory: KnownReports) -> None:
        for name in inventory.listing.names if inventory.listing else ():
            if name not in inventory.summaries and not inventory.trouble:
                async with _noting_failure(inventory, name):
                    inventory.summaries[name] = await self._read_summary(name)
            inventory.names.add(name)

    async def _read_summary(self, name: str) -> ReportSummary:
        """The report itself replaces a summary that is damaged, or was never written."""
        try:
            summary = await self.stored.summary(name)
        except Damaged:
            summary = None
        return summary or (await self.read_stored(name))[1]

    async def _put(self, inventory: KnownReports, summary: ReportSummary, files: Files) -> None:
        if not inventory.trouble:
            async with _noting_failure(inventory, summary.name):
                await self.stored.put(summary, files)
                inventory.uploaded.append(summary.name)


@asynccontextmanager
async def _noting_failure(inventory: KnownReports, name: str = "") -> AsyncIterator[None]:
    """Damage concerns the report ``name`` only. Any other error ends the use of the stores."""
    try:
        yield
    except TimeoutError:
        inventory.trouble = "too few stores answer"
    except ThreefoldError as error:
        if name and isinstance(error, Damaged):
            inventory.warnings.append(f"report {name} in the stores: {error.message}")
        else:
            inventory.trouble = "too few stores answer" if isinstance(error, Unavailable) else error.message
