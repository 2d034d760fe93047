"""Restores the application's files after the database, and keeps their agent away until they are back.

With ``--files-later``, the application can start in the middle of this step. What that needs is read while the database
is recovered.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.host.init.after_attack_steps import attacked_until
from threefold.host.recovering.rows_step import RowsStep, missing_before
from threefold.kernel.errors import NotFound, Refused, ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.remedy import FreeText, Remedy
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.applications.known_applications import may_lack_files
from threefold.protect.components import Components
from threefold.protect.files.late_restore.outline import outline_of_large_set
from threefold.protect.files.restoring.hold import RestoreHold, hold_file_of, read_hold, restored_to, write_hold
from threefold.protect.files.rows.references import ReferencedFolder
from threefold.protect.files.wiring.files_secrets import all_excluded
from threefold.recover.files.files_request import FilesRequest, RecoveredSet
from threefold.recover.files.set_restore import recover_files
from threefold.recover.plan.recovery_log import only_store
from threefold.settings.sections.sections import Settings
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.stores.store import ObjectStore

_BEACON_WAIT_S: Final = 1.0  # for the agents' beacons, which are asked for at the start of the recovery


@dataclass(frozen=True, slots=True)
class FilesOutcome:
    """The result of recovering the application's files. ``error`` is a failure that concerns all sets."""

    sets: Sequence[RecoveredSet] = ()
    error: ThreefoldError | None = None
    seconds: float = 0.0
    held: Sequence[Refused] = ()  # what the agent will wait for

    @property
    def has_failed(self) -> bool:
        """Tell whether `raise_failure` raises."""
        is_incomplete = any(not each.written or (each.incomplete and not each.added_later) for each in self.sets)
        return self.error is not None or is_incomplete

    def raise_failure(self) -> None:
        """Call this after the result is printed."""
        again = "the same command continues with the files alone"
        if self.error:
            message = f"the database is recovered, but its files are not: {self.error.message}"
            raise ThreefoldError(message, hint="; ".join(filter(None, (self.error.hint, again))))
        if failed := [each for each in self.sets if not each.written]:
            hints = [each.error.hint for each in failed if each.error]
            hints += [each.restored.hint for each in failed if each.restored]
            hint = hints[0]
            is_futile = all(isinstance(each.error, NotFound) for each in failed)
            advice = "" if is_futile else again
            raise ThreefoldError(
                f"the database is recovered, but not all files of {', '.join(each.name for each in failed)}",
                hint=Remedy.of_steps(FreeText(hint), advice),
            )
        if reasons := [each.incomplete for each in self.sets if each.incomplete and not each.added_later]:
            raise ThreefoldError(
                f"the database is recovered, but files may be missing: {'; '.join(reasons)}",
                hint="all that the stores have for this moment is restored; `threefold files list` shows later files",
            )


@asynccontextmanager
async def files_recovery(
    parts: Components, request: FilesRequest, only: str | None, superuser: Callable[[], str], *, later: bool = False
) -> AsyncIterator[Callable[[Progress, Callable[[FilesOutcome], None]], Awaitable[FilesOutcome]]]:
    """Yields the function that recovers the files. It raises no error, which would hide the database's recovery.

    The sets are listed in the background, so that a system without files does not wait for that. ``later``: large
    sets follow the application's start. The function's second argument is called before the sets that follow.
    At the end, the rows are compared with the files, if possible with the login of ``superuser``.
    """
    stores = only_store(parts.stores, only)
    listing = asyncio.create_task(stored_sets(stores, parts.clock))
    missed = asyncio.create_task(missing_before(parts, stores))

    async def check_rows(sets: list[RecoveredSet], progress: Progress) -> None:
        await asyncio.wait([missed], timeout=_BEACON_WAIT_S)
        step = RowsStep(parts, request.data_dir, superuser(), missed.result() if missed.done() else {})
        await step.run(sets, progress)

    async def ask_rows(name: str, folder: ReferencedFolder) -> bool:
        return await RowsStep(parts, request.data_dir, superuser(), {}).resolve_all(name, folder)

    async def run(progress: Progress, on_start: Callable[[FilesOutcome], None]) -> FilesOutcome:
        clock = parts.clock
        began = parts.clock.monotonic()

        async def before_later(sets: list[RecoveredSet]) -> None:
            if later or any(each.follows for each in sets):
                held = await asyncio.to_thread(_update_holds, parts.settings, request.data_dir, sets)
                on_start(FilesOutcome(sets, seconds=round(clock.monotonic() - began, 3), held=held))

        try:
            if listing.done() and listing.exception():  # the stores may answer by now
                names = await stored_sets(stores, clock)
            else:
                names = await listing
            wanted = _with_settings(request, parts.settings)
            sets = await recover_files(
                wanted,
                names,
                stores=stores,
                keyring=parts.keyring,
                clock=clock,
                progress=progress,
                outlines=outlines,
                before_later=before_later,
                check_rows=check_rows,
                ask_rows=ask_rows,
            )
            held = await asyncio.to_thread(_update_holds, parts.settings, request.data_dir, sets)
        except ThreefoldError as error:
            return FilesOutcome(error=error)
        except Exception as error:  # noqa: BLE001 - reported after the result
            return FilesOutcome(error=ThreefoldError(f"unexpected error: {type(error).__name__}: {error}"))
        return FilesOutcome(sets, seconds=round(clock.monotonic() - began, 3), held=held)

    try:
        async with reading_outlines(parts, stores) if later else nullcontext() as outlines:
            yield run
    finally:
        await cancel_and_wait(listing, missed)


@asynccontextmanager
async def reading_outlines(
    parts: Components, stores: Mapping[str, ObjectStore]
) -> AsyncIterator[dict[str, asyncio.Task[Catalogue | None]]]:
    """Read the outlines of the sets that may follow the application, while the database is recovered."""

    async def read(name: str) -> Catalogue | None:
        with suppress(ThreefoldError):  # the set is then restored first, which reports a lasting error
            return await outline_of_large_set(SetStores(stores, parts.keyring, parts.clock, name))
        return None

    tasks = {name: asyncio.create_task(read(name)) for name in sets_that_may_follow(parts.settings)}
    try:
        yield tasks
    finally:
        await cancel_and_wait(*tasks.values())
        for task in tasks.values():
            if not task.cancelled() and not task.exception() and (outline := task.result()):
                outline.close()


def sets_that_may_follow(settings: Settings) -> list[str]:
    """The folders in the settings, except those that a preset of `threefold init` names as keys."""
    return [each.name for each in settings.files if not each.is_bucket and not may_lack_files([each.name])]


def hold_sets(settings: Settings, warn: Callable[[str], None], data_dir: Path, timeline: int) -> None:
    """Keep the successor's agent from storing the sets' paths until they have the recovered files."""
    for name, path in _paths(settings).items():
        file = hold_file_of(settings, name)
        try:
            if path.startswith("/"):
                write_hold(file, RestoreHold(name, path, timeline, str(data_dir.resolve())))
        except OSError as error:
            warn(f"cannot write {file} ({error.strerror}): start no files agent until {path} has the recovered files")


def _update_holds(settings: Settings, data_dir: Path, sets: Sequence[RecoveredSet]) -> list[Refused]:
    """The hold of an unfinished set stays, and so does that of another recovery."""
    held = []
    for each in sets:
        file = hold_file_of(settings, each.name)
        with suppress(OSError, Refused):  # the hold stays, and the agent reports it
            hold = read_hold(file)
            if hold is None or hold.data_dir != str(data_dir.resolve()):
                continue
            if each.into is None and (each.added_later or isinstance(each.error, NotFound)):
                file.unlink()
            elif each.follows and not each.error:
                write_hold(file, replace(hold, follows=True))
            elif each.into and each.written and (refusal := restored_to(file, hold, each.into)):
                held.append(refusal)
    return held


def _with_settings(request: FilesRequest, settings: Settings) -> FilesRequest:
    """Add what the settings say about the sets. --reuse leaves Threefold's secrets, which the stores lack, in place."""
    paths = _paths(settings)
    reuse = request.reuse
    if reuse:
        folders = (each for each in settings.files if each.name in reuse.exclude and not each.is_bucket)
        exclude = {each.name: all_excluded(settings, each, Path(paths[each.name])) for each in folders}
        reuse = replace(reuse, exclude={**reuse.exclude, **exclude})
    owners = {each.name: each.owners for each in settings.files}
    request = replace(request, follow={each.name: each.follow for each in settings.files})
    request = replace(request, attacked=attacked_until(settings), accept=settings.system.accept)
    return replace(request, configured=paths, configured_owners=owners, settings=settings.folder, reuse=reuse)


def _paths(settings: Settings) -> dict[str, str]:
    """Return the absolute path or the URL of each set in the settings."""
    return {
        each.name: each.path if each.is_bucket else str(settings.path(Path(each.path)).absolute())
        for each in settings.files
    }
