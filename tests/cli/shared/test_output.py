"""Text from users is printed unchanged, also with brackets and other markup."""

from __future__ import annotations

import json

import pytest
from rich.table import Table

from threefold.cli.shared.output import Output
from threefold.kernel.errors import BadInput, Damaged, Fenced, NotFound, Refused, Unavailable, UnknownMasterKey

_PATHS = ["/srv/crm [old]/x", "/srv/[[store]]", "C:/[a/b]", "[retention]", "/x/:smile:/[1]"]


@pytest.mark.parametrize("text", _PATHS)
def test_brackets_in_text_are_printed(capsys: pytest.CaptureFixture[str], text: str) -> None:
    output = Output()
    rows = Table()
    rows.add_column("[system] of [bold]it[/]")
    rows.add_row(f"[green]{text}[/]")
    output.result({}, f"[bold]{text}[/] is ready", rows)
    output.warn(text)
    output.note(text)
    output.error(BadInput(text, hint=text))
    shown = capsys.readouterr()
    assert f"{text} is ready\n" in shown.out
    assert "[system] of it" in shown.out
    assert shown.out.count(text) == 2
    assert shown.err.count(text) == 4


def test_escaped_brackets_are_printed_without_the_escape(capsys: pytest.CaptureFixture[str]) -> None:
    Output().result({}, "use \\[cost] prices")
    assert capsys.readouterr().out == "use [cost] prices\n"


def test_an_error_keeps_its_kind_in_json_when_its_class_is_renamed(capsys: pytest.CaptureFixture[str]) -> None:
    """Programs read the kind. These are the names of the first release."""
    errors = [BadInput(""), Refused(""), Fenced(""), Unavailable(""), Damaged(""), NotFound(""), UnknownMasterKey("k")]
    for error in errors:
        Output(as_json=True).error(error)
    kinds = [json.loads(line)["kind"] for line in capsys.readouterr().out.splitlines()]
    assert kinds == ["BadInput", "Refused", "Fenced", "Unavailable", "Damaged", "NotThere", "OtherKey"]


def test_the_lines_of_a_table_have_no_trailing_spaces(capsys: pytest.CaptureFixture[str]) -> None:
    rows = Table("text", box=None, pad_edge=False, show_header=False)
    for text in ("short", "a much longer line"):
        rows.add_row(text)
    Output().result({}, rows)
    assert capsys.readouterr().out == "short\na much longer line\n"
