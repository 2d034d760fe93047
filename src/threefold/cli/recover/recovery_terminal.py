"""Shows the steps of host/recovering on the terminal, or as JSON."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from rich.markup import escape

from threefold.cli.recover.brief import brief
from threefold.cli.recover.final_report import UNCONFIRMED_UPLOADS, Report, loss_lines, recovery_report, without_markup
from threefold.cli.recover.history_prompt import ask_for_history
from threefold.cli.recover.recovered_files import files_lines, start_sentences, why_application_waits
from threefold.cli.shared.output import Output
from threefold.cli.shared.progress_bar import BarProgress
from threefold.host.recovering.files_step import FilesOutcome
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.host.recovering.recovery_steps import RecoveryOutcome
from threefold.kernel.output.progress import Progress
from threefold.recover.plan.log_histories import HistoryChoice
from threefold.recover.point.history_question import UndecidedHistories
from threefold.recover.point.verdict import Verdict
from threefold.recover.request import RecoveryResult

_READS_AGAIN = (
    "The files agent now reads the restored files once. Until then, `threefold status` lists them as not stored, "
    "although the stores have their content."
)


class RecoveryTerminal:
    """The `RecoveryDialogue` of the command line."""

    def __init__(self, order: RecoveryOrder, output: Output) -> None:
        self.verdict = Verdict()  # of the last result
        self._order = order
        self._output = output
        self._display: Progress | None = None
        self._is_protected = False  # by this command, so that the user needs no steps for that
        self._announced: set[str] | None = None  # the sets that were complete at the announcement

    def warn(self, text: str) -> None:
        """Show a warning."""
        self._output.warn(text)

    @contextmanager
    def progress(self) -> Iterator[Progress]:
        """Show the progress of the work within the block."""
        with self._output.progress() as self._display, brief(self._display, self._output) as progress:
            yield progress

    async def choose_history(self, question: UndecidedHistories) -> HistoryChoice:
        """Ask which history to restore. Raises ``question`` if no person can answer."""
        is_for_program = self._output.as_json or self._order.for_patroni
        if is_for_program or not (os.isatty(0) and sys.stderr.isatty()):
            raise question
        self._close_bar()
        return await ask_for_history(question)

    def announce(self, outcome: RecoveryOutcome) -> None:
        """Print the result so far with the next steps, or say why the application has to wait."""
        output = self._output
        sets = outcome.files.sets
        facts, lines = self._report_of(outcome)
        if reason := why_application_waits(facts, sets):
            output.warn(f"the application cannot start yet: {reason}")
            return

        first, *others = start_sentences(self._order.settings, sets)
        self._announced = {each.name for each in sets if not each.follows}
        if output.as_json:
            output.line("note", {"text": " ".join((first, *others)), "application_can_start": True, "so_far": facts})
            return
        self._close_bar()
        output.report({}, *lines, f"[bold green]{first}[/]", *map(escape, others))

    def report(self, outcome: RecoveryOutcome) -> None:
        """Print the final result. After an announcement, its text has only the later sets and the verdict."""
        sets = outcome.files.sets
        if sets and self._order.is_latest and isinstance(outcome.database, RecoveryResult):
            self._output.detail(UNCONFIRMED_UPLOADS)

        facts, lines = self._report_of(outcome)
        if self._announced is not None:
            followed = [each for each in sets if each.name not in self._announced]
            lines = files_lines(FilesOutcome(followed))
            if followed and all(each.written for each in sets):
                lines = [*lines, _READS_AGAIN]
            lines = [*lines, *loss_lines(outcome.verdict)]
        self._output.report(facts, *lines)

    def report_files(self, files: FilesOutcome) -> None:
        """Name the restored files in notes, which are no result."""
        for line in without_markup(files_lines(files)):
            self._output.note(line)
        if files.error:
            self._output.warn(f"the files are not recovered: {files.error.message}")

    def _report_of(self, outcome: RecoveryOutcome) -> Report:
        self.verdict = outcome.verdict
        details = self._output.shows_details
        return recovery_report(self._order, outcome, with_details=details, is_protected=self._is_protected)

    def _close_bar(self) -> None:
        if isinstance(self._display, BarProgress):
            self._display.close()
