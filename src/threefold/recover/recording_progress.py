"""Collects the notes of a recovery, and measures its phases."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from threefold.kernel.clock import Clock
from threefold.kernel.output.progress import Progress


class RecordingProgress:
    """Forwards the progress to the caller, collects the notes and measures the phases."""

    def __init__(self, progress: Progress, clock: Clock) -> None:
        """Wrap the caller's ``progress``, with no notes and no durations of phases collected yet."""
        self._progress = progress
        self._clock = clock
        self.notes: list[str] = []
        self.seconds: dict[str, float] = {}
        self.step = progress.step
        self.advance = progress.advance

    def note(self, text: str) -> None:
        """Show a note to the user, and keep it for the result of the recovery."""
        self.notes.append(text)
        self._progress.note(text)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Measure the duration of the ``with`` block, and add it to the ``seconds`` of the phase ``name``."""
        began = self._clock.monotonic()
        try:
            yield
        finally:
            self.seconds[name] = round(self.seconds.get(name, 0.0) + self._clock.monotonic() - began, 3)
