"""The mark that a step leaves on the terminal."""

from __future__ import annotations

from contextlib import suppress
from io import StringIO

import pytest
from rich.console import Console

from threefold.cli.shared.output import Output
from threefold.cli.shared.progress_bar import BarProgress


def test_an_interrupted_step_is_not_marked_as_done(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = StringIO()
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("threefold.cli.shared.terminal.Terminal", lambda **_: Console(file=screen))
    with suppress(KeyboardInterrupt), Output().progress() as progress:
        progress.step("read", "reading")
        progress.step("write", "writing")
        raise KeyboardInterrupt
    assert [line[:9] for line in screen.getvalue().splitlines()] == ["✓ reading", "✗ writing"]


def test_a_finished_bar_fits_80_columns_and_shows_no_unknown_speed() -> None:
    screen = StringIO()
    progress = BarProgress(Console(file=screen, width=200))
    progress.step("compare", "comparing existing files", total=352_000_000)
    progress.close()
    assert "?" not in screen.getvalue()
    assert len(screen.getvalue().rstrip()) + len("162.8 MB/s") < 80


def test_a_step_that_needs_less_than_its_total_shows_what_it_has_done() -> None:
    screen = StringIO()
    progress = BarProgress(Console(file=screen, width=200))
    progress.step("fetch-wal", "fetching the log", total=438_000_000)
    progress.advance(100_000_000)
    progress.close()
    assert "100.0/100.0 MB" in screen.getvalue()
