"""The mark that a step leaves on the terminal."""

from __future__ import annotations

from contextlib import suppress
from io import StringIO

import pytest
from rich.console import Console

from threefold.cli.shared.output import Output


def test_an_interrupted_step_is_not_marked_as_done(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = StringIO()
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("threefold.cli.shared.output.Terminal", lambda **_: Console(file=screen))
    with suppress(KeyboardInterrupt), Output().progress() as progress:
        progress.step("read", "reading")
        progress.step("write", "writing")
        raise KeyboardInterrupt
    assert [line[:9] for line in screen.getvalue().splitlines()] == ["✓ reading", "✗ writing"]
