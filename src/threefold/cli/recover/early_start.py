"""Says that the application can start, in the middle of `threefold recover --files-later`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.recover.files import FilesOutcome
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.shared.progress import BarProgress
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import shown_path
from threefold.postgres.server.postmaster import postmaster_of
from threefold.recover.files.file_sets import RecoveredSet
from threefold.recover.folder.running_mark import present
from threefold.settings.sections.sections import Settings

Report = tuple[Mapping[str, Any], Sequence[RenderableType]]  # the result as JSON fields, and for people
_READS_AGAIN = (
    "The files agent now reads the restored files once. Until then, `threefold status` lists them as not stored, "
    "although the stores have their content."
)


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
