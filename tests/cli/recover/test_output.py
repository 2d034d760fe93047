"""What a person reads during and after `threefold recover`."""

from __future__ import annotations

from contextlib import suppress

import pytest

from tests.support.plain_output import unwrapped
from threefold.cli.recover.brief import brief
from threefold.cli.shared.output import Output
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.notes import Detail, Doubt, StoreAway


@pytest.mark.parametrize(
    ("verbose", "fails", "shown"),
    [
        (False, False, "S3 S2 fault"),
        (False, True, "S3 S2 fault doubt"),
        (True, False, "S3 again S2 detail doubt fault"),
    ],
)
def test_only_details_and_repetitions_are_left_out(capsys, verbose: bool, fails: bool, shown: str) -> None:
    away = [StoreAway("S3").about("S3"), StoreAway("again").about("S3"), StoreAway("S2").about("S2")]
    output = Output(verbose=verbose, as_log=False)
    with suppress(Unavailable), output.progress() as display, brief(display, output) as progress:
        for note in (*away, Detail("detail"), Doubt("doubt"), "fault"):
            progress.note(note)
        if fails:
            raise Unavailable("no answer")
    assert unwrapped(capsys.readouterr().err) == shown
