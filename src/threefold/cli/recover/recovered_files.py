"""The files' part of `threefold recover`: its result, and the steps that follow.

With ``--files-later``, the application can start in the middle of the run. This module checks that option, reads
what it needs while the database is recovered, and says when the application can start.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.recover.options import RecoverOptions
from threefold.cli.shared.progress_bar import BarProgress
from threefold.cli.shared.terminal_format import moment
from threefold.host.up.up_lock import is_free
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError
from threefold.kernel.installation import in_image
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural, shown_path, size
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.server.postmaster import postmaster_of
from threefold.protect.applications.known_applications import may_lack_files
from threefold.protect.components import Components
from threefold.protect.files.later.outline import outline_of_large_set
from threefold.protect.files.restoring.hold import RestoreHold, hold_file, read_hold, restored_to, write_hold
from threefold.protect.files.restoring.restore_result import unstored_lines
from threefold.protect.files.wiring.files_secrets import all_excluded
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.recover.files.files_request import FilesRequest, RecoveredSet
from threefold.recover.files.set_restore import recover_files
from threefold.recover.folder.running_mark import present
from threefold.recover.plan.recovery_log import only_store
from threefold.recover.sheet.machine_steps import IN_COMPOSE_HOWTO, compose_up
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.file_version import time_of
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.stores.store import ObjectStore

Report = tuple[Mapping[str, Any], Sequence[RenderableType]]  # the result as JSON fields, and for people
_READS_AGAIN = (
    "The files agent now reads the restored files once. Until then, `threefold status` lists them as not stored, "
    "although the stores have their content."
)


def check_later(given: RecoverOptions) -> None:
    """Check that the other options allow --files-later. Raises BadInput."""
    if given.no_files or given.files_into:
        raise BadInput(
            "cannot use --files-later with --no-files or --files-into",
            hint="remove one of them: the application finds its files only at their original paths",
        )
    if not (given.start and given.production):
        raise BadInput(
            "cannot use --files-later without --start and --production",
            hint="add them: the application needs a running database that replaces the old one",
        )


def continuing_command(given: RecoverOptions, folder: Path) -> str:
    """The command that continues the files of this recovery. It has no option that could replace the database."""
    options = ["--config", str(given.config.absolute()), "--into", str(folder.absolute()), "--production"]
    chosen = {"--to": "" if given.to == "latest" else given.to, "--from": given.from_store, "--owners": given.owners}
    chosen["--snapshot"] = given.snapshot  # it chooses the part of the log that the database is compared with
    chosen["--passphrase-file"] = str(given.passphrase_file.absolute()) if given.passphrase_file else ""
    for name, value in chosen.items():
        if value:
            options += [name, str(value)]
    for file in given.share_file or ():
        options += ["--share-file", str(file.absolute())]
    return shlex.join(["threefold", "recover", *options])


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


@dataclass(frozen=True, slots=True)
class FilesOutcome:
    """The result of recovering the application's files. ``error`` is a failure that concerns all sets."""

    sets: Sequence[RecoveredSet] = ()
    error: ThreefoldError | None = None
    seconds: float = 0.0
    held: Sequence[Refused] = ()  # what the agent will wait for

    def facts(self) -> list[dict[str, Any]]:
        return [
            {
                "name": each.name,
                "into": each.into,
                "original": each.original or None,
                "complete": each.complete,
                "follows": each.follows,
                "error": each.error.message if each.error else None,
                "incomplete": each.incomplete or None,
                "no_longer_protected": each.retired or None,
                **(each.restored.facts() if each.restored else {}),
                "not_stored": [{"path": path, "reason": reason} for path, reason, _ in each.unstored],
                **each.doubts.facts(),
                "notes": [*each.doubts.notes, *each.notes],
            }
            for each in self.sets
        ]

    def lines(self) -> list[str]:
        """Return the text of the result, with some lines for each set."""
        sets = _without_repeated_notes(self.sets)
        return [line for each in sets for line in (*_set_lines(each), *self._retired_lines(each))]

    def _retired_lines(self, found: RecoveredSet) -> list[str]:
        """Say that a set is no longer protected, and which later sets have its path."""
        if not found.retired:
            return []
        later = (each.name for each in self.sets if each.added_later and each.original == found.original)
        return [
            f"  [yellow]{escape(found.retired)}[/]",
            *(f"  it had the path of {name} before that set was added" for name in later),
        ]

    def next_steps(self, settings: Settings, superuser: str = "postgres", *, managed: bool = False) -> list[str]:
        """What protects the files of a server that replaces the old one. ``managed``: by a cluster manager."""
        placed = [each for each in self.sets if each.into and not each.error and not each.retired]
        steps = [
            f"Put the files of {each.name} into {escape(shown_path(each.original))}, or point the application and "
            "\\[\\[files]] path at their new place."
            for each in placed
            if str(each.into) != each.original
        ]
        steps += [escape(f"{each.message}: {each.hint}") for each in self.held]
        configured = {each.name for each in settings.files}
        if unknown := [each.name for each in placed if each.name not in configured]:
            steps.append(f"Add a \\[\\[files]] table to the settings for: {', '.join(unknown)}.")
        if not placed or settings.system.as_of:
            return steps
        if deployment_of(settings).up_protects_existing_database and not managed:
            return [*steps, up_step(settings, "the database and its files", superuser)]
        steps.append("Start `threefold files run` on the host that has the files.")
        if settings.files_standbys and not managed:
            names = wanted_standby_names(settings.files_standbys)
            steps.append(f"When both run, let commits wait: set synchronous_standby_names = '{names}'.")
        return steps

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
            advice = "" if is_futile or "same command" in hint else again
            raise ThreefoldError(
                f"the database is recovered, but not all files of {', '.join(each.name for each in failed)}",
                hint="; ".join(filter(None, (hint, advice))),
            )
        if reasons := [each.incomplete for each in self.sets if each.incomplete and not each.added_later]:
            raise ThreefoldError(
                f"the database is recovered, but files may be missing: {'; '.join(reasons)}",
                hint="all that the stores have for this moment is restored; `threefold files list` shows later files",
            )


@asynccontextmanager
async def files_recovery(
    parts: Components, request: FilesRequest, only: str | None, *, later: bool = False
) -> AsyncIterator[Callable[[Progress, Callable[[FilesOutcome], None]], Awaitable[FilesOutcome]]]:
    """Yields the function that recovers the files. It raises no error, which would hide the database's recovery.

    The sets are listed in the background, so that a system without files does not wait for that. ``later``: large
    sets follow the application's start. The function's second argument is called before the sets that follow.
    """
    stores = only_store(parts.stores, only)
    listing = asyncio.create_task(stored_sets(stores, parts.clock))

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
        await cancel_and_wait(listing)


def up_step(settings: Settings, what: str, superuser: str) -> str:
    """Return the instruction to start or restart `threefold up`, so that ``what`` is protected again.

    `up` makes commits wait only at its start. A running one may be waiting for this server, or be past that.
    """
    folder = settings.folder
    name = escape(shlex.quote(str(folder)))
    command = f"threefold up {name} --admin {escape(shlex.quote(superuser))}"
    if is_free(folder) and in_image():
        start = f"start the container that runs `{command}`"
        return f"To protect {what} again, {start}. {IN_COMPOSE_HOWTO}:  {compose_up(settings)}"
    if is_free(folder):
        return f"To protect {what} again:  {command}"
    return (
        "`threefold up` is running. Unless it was started after the old server stopped, "
        f"restart it to protect {what} again:  threefold down {name}; {command}"
    )


def hold_sets(settings: Settings, warn: Callable[[str], None], data_dir: Path, timeline: int) -> None:
    """Keep the successor's agent from storing the sets' paths until they have the recovered files."""
    for name, path in _paths(settings).items():
        file = hold_file(settings.folder, settings.system.name, name)
        try:
            if path.startswith("/"):
                write_hold(file, RestoreHold(name, path, timeline, str(data_dir.resolve())))
        except OSError as error:
            warn(f"cannot write {file} ({error.strerror}): start no files agent until {path} has the recovered files")


def _update_holds(settings: Settings, data_dir: Path, sets: Sequence[RecoveredSet]) -> list[Refused]:
    """The hold of an unfinished set stays, and so does that of another recovery."""
    held = []
    for each in sets:
        file = hold_file(settings.folder, settings.system.name, each.name)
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
    return replace(request, configured=paths, configured_owners=owners, settings=settings.folder, reuse=reuse)


def _paths(settings: Settings) -> dict[str, str]:
    """Return the absolute path or the URL of each set in the settings."""
    return {
        each.name: each.path if each.is_bucket else str(settings.path(Path(each.path)).absolute())
        for each in settings.files
    }


def _without_repeated_notes(sets: Iterable[RecoveredSet]) -> Iterator[RecoveredSet]:
    """Let a set refer to an earlier one that has the same single note, such as that on the owners' numbers."""
    said: dict[str, str] = {}
    for each in sets:
        has_one = each.restored is not None and not (each.error or each.follows) and len(each.notes) == 1
        first = said.setdefault(each.notes[0], each.name) if has_one else each.name
        yield each if first == each.name else replace(each, notes=[f"the last note on {first} applies here too"])


def _set_lines(found: RecoveredSet) -> list[str]:
    """Say where a set is and what it lacks, or why it is not recovered."""
    if found.error:
        return [f"[red]The files of {found.name} are not recovered:[/] {escape(found.error.message)}."]
    if found.added_later:
        return [
            f"[yellow]{found.incomplete}, so it has no files for this moment.[/]",
            f"  for its newest files:  threefold files restore {found.name} --into DIR",
        ]
    done = found.restored
    where = f"[bold]{escape(shown_path(str(found.into)))}[/]"
    if found.follows:
        return [f"{where} is ready for the files of {found.name}."]
    doubts = [f"  [yellow]{escape(line)}[/]" for line in found.doubts.notes]
    if done is None:
        notes = [f"  {escape(line)}" for line in found.notes]
        return [f"{where} contains the files of {found.name}, from the earlier run.", *doubts, *notes]
    missing = "" if found.written else f", [red]except {done.failed.count + done.conflicts.count:,}[/]"
    lines = [f"{where} contains {found.name}: {plural(done.files, 'file')}, {size(done.size)}{missing}."]
    if done.newest_us:
        lines.append(f"  the newest file is from {moment(time_of(done.newest_us))}")
    lines += doubts
    lines += [f"  {escape(line)}" for line in (*done.problems(), *unstored_lines(found.unstored), *found.notes)]
    return lines


class EarlyStart:
    """Shows the mark of a running recovery, until the application can start or the ``with`` statement ends.

    While the mark is present, a drill on this machine gives way, and `threefold up` waits.
    """

    def __init__(self, given: RecoverOptions, system: str, progress: Progress) -> None:
        self._given = given
        self._system = system
        self._progress = progress
        self._mark = ExitStack()
        self._reported: set[str] | None = None  # the sets that were complete at the announcement

    def __enter__(self) -> Self:
        self._mark.enter_context(present("recover", self._system))
        return self

    def __exit__(self, *_: object) -> None:
        self._mark.close()

    def announce(self, report: Callable[[FilesOutcome], Report], files: FilesOutcome) -> None:
        """Print the result so far with the next steps, or say why the application has to wait."""
        output = self._given.output
        facts, lines = report(files)
        self._mark.close()
        if reason := _why_database_is_closed(facts) or _why_application_waits(files.sets):
            output.warn(f"the application cannot start yet: {reason}")
            return
        first, *others = _start_sentences(self._given.settings, files.sets)
        self._reported = {each.name for each in files.sets if not each.follows}
        if output.as_json:
            output.line("note", {"text": " ".join((first, *others)), "application_can_start": True, "so_far": facts})
            return
        if isinstance(self._progress, BarProgress):
            self._progress.close()
        output.report({}, *lines, f"[bold green]{first}[/]", *map(escape, others))

    def print_result(self, report: Callable[[FilesOutcome], Report], files: FilesOutcome) -> None:
        """Print the final result. After an announcement, its text has only the sets that have followed."""
        facts, lines = report(files)
        if self._reported is not None:
            followed = [each for each in files.sets if each.name not in self._reported]
            lines = FilesOutcome(followed).lines()
            if followed and all(each.written for each in files.sets):
                lines = [*lines, _READS_AGAIN]
        self._given.output.report(facts, *lines)


def _why_database_is_closed(facts: Mapping[str, Any]) -> str:
    """Say why the application cannot use the database, by the JSON fields of the result; "" if it can."""
    if facts.get("admits_no_client"):
        return "the database admits no client"
    is_stopped = facts.get("files_only") and not postmaster_of(Path(facts["into"]))
    return f"PostgreSQL is not running in {facts['into']}" if is_stopped else ""


def _why_application_waits(sets: Sequence[RecoveredSet]) -> str:
    """Why the application cannot start although these sets had their turn; "" if it can."""
    for each in sets:
        if each.error or not (each.written or each.follows):
            return f"the files of {each.name} are not all restored"
        if each.into and str(each.into) != each.original:
            return f"the files of {each.name} are not in {shown_path(each.original)}"
    return ""


def _start_sentences(settings: Settings, sets: Sequence[RecoveredSet]) -> list[str]:
    """Say that the application can start, and what it lacks until the command has ended."""
    sentences = ["The application can start."]
    if names := [each.name for each in sets if each.follows]:
        sentences.append(
            f"The files of {', '.join(names)} follow, newest first. Keep this command running; "
            "`threefold status` shows what is left. Postpone erasures until it has ended: a file that is deleted "
            "before it is back still arrives."
        )
    if buckets := [each.name for each in settings.files if each.is_bucket]:
        sentences.append(f"The files of {', '.join(buckets)} go to a folder: this command writes to no bucket.")
    return sentences
