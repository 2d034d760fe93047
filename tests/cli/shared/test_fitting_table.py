"""Tables on narrow terminals have fewer columns, but complete cells."""

import io

import pytest
from rich.console import Console

from tests.support.plain_output import assert_plain
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import facts_table, table

TAKEN = "2026-12-21 13:57:22 UTC"
RANGE = "0/2000028 (timeline 1)"


def printed(width: int) -> str:
    rows = table("snapshot", "taken", "from", "size", "on", spare=("from",))
    rows.add_row("20261221T135719Z-65accb52", TAKEN, RANGE, "30.8 MB", "S1 S2 S3")
    console = Console(file=io.StringIO(), width=width)
    console.print(rows)
    return console.file.getvalue()


@pytest.mark.parametrize(("width", "shows_range"), [(80, False), (120, True)])
def test_a_narrow_terminal_gets_fewer_columns_with_complete_cells(width, shows_range):
    text = printed(width)
    assert all(cell in text for cell in ("20261221T135719Z-65accb52", TAKEN, "30.8 MB", "S1 S2 S3"))
    assert (RANGE in text) is shows_range
    assert ("a wider terminal also shows: from" in text) is not shows_range
    assert "…" not in text


@pytest.mark.parametrize("width", [40, 80])
def test_a_table_that_is_still_too_wide_breaks_between_words(width, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", str(width))
    cell = "cannot read /srv/disaster-recovery/of-the-company/threefold.toml because its folder is private"
    for rows in (table("store", "state"), facts_table()):
        rows.add_row("S1", cell)
        Output().result({}, rows)
        assert_plain(capsys.readouterr().out, whole=cell.split())
