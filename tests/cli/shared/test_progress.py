"""The mark that a step leaves on the terminal."""

from __future__ import annotations

from contextlib import suppress
from io import StringIO

from rich.console import Console

from threefold.cli.shared.output import Output
from threefold.cli.shared.progress import BarProgress


def test_an_interrupted_step_is_not_marked_as_done() -> None:
    screen = StringIO()
    progress = BarProgress(Console(file=screen))
    with suppress(KeyboardInterrupt):
        try:
            progress.step("read", "reading")
            progress.step("write", "writing")
            raise KeyboardInterrupt
        finally:
            Output().finish(progress)
    assert [line[:9] for line in screen.getvalue().splitlines()] == ["✓ reading", "✗ writing"]
