"""`threefold demo --failover`: customers of the CRM get no error while a site is lost."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.command_line import last_line, place, threefold

__all__ = ["place"]  # a fixture

pytestmark = pytest.mark.slow


def test_customers_get_no_error_while_the_site_is_lost(place: Path) -> None:
    done = threefold("demo", "--failover", "--json", "--dir", str(place / "demo"))
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    outcome = last_line(done)
    assert outcome["exact"]
    assert outcome["verdict"]["promised"] > 60
    there, back = outcome["failover"], outcome["failback"]
    assert list(there["steps"]) == ["ordered", "fenced", "promoting", "serving", "protected"]
    assert list(back["steps"]) == ["ordered", "stopped", "fenced", "promoting", "serving", "protected"]
    assert there["taken"] > 0  # accepted while no database was available
    for turn in (there, back):
        assert (turn["unanswered"], turn["blind"]) == (0, 0)
        assert turn["filed"] > 0
