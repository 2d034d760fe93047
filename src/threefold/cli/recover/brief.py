"""Keeps details, and what the result will say, out of the progress that a person watches."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from threefold.cli.shared.output import Output
from threefold.kernel.output.notes import Detail, InResult
from threefold.kernel.output.progress import Progress


class _BriefProgress:
    """Forwards all steps, and each note that needs attention once."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._seen: set[str] = set()
        self.held: list[str] = []
        self.step = progress.step
        self.advance = progress.advance

    def note(self, text: str) -> None:
        if isinstance(text, Detail) or text in self._seen:
            return
        self._seen.add(text)
        if isinstance(text, InResult):
            self.held.append(text)
        else:
            self._progress.note(text)


@contextmanager
def brief(progress: Progress, output: Output) -> Iterator[Progress]:
    """Yield the progress for the work. If that fails, no result follows, so the notes for it are shown."""
    if output.shows_details:
        yield progress
        return
    filtered = _BriefProgress(progress)
    try:
        yield filtered
    except BaseException:
        for text in filtered.held:
            progress.note(text)
        raise
