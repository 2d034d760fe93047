"""How a command ends."""

from __future__ import annotations

import pytest
import typer

from threefold.cli import main


def test_ctrl_c_is_reported(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    app = typer.Typer()

    @app.command()
    def work() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(main, "make_app", lambda _: app)
    monkeypatch.setattr("sys.argv", ["threefold"])
    assert main._run("", debug=False) == 130
    assert capsys.readouterr().err == "\ninterrupted\n"
    assert main._run("recover", debug=False) == 130
    assert "run the same command again" in capsys.readouterr().err
