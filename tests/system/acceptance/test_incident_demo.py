"""`threefold demo --incident`: the whole day of a disaster, with real processes."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import psutil
import pytest
from pypdf import PdfReader

from tests.support.command_line import last_line, place, threefold
from tests.support.invariant import InvariantViolation

__all__ = ["place"]  # a fixture

pytestmark = pytest.mark.slow


def _text_of(file: Path) -> str:
    return " ".join(" ".join(page.extract_text() for page in PdfReader(file).pages).split())


def test_the_site_fails_on_a_working_day(place: Path) -> None:
    folder = place / "day"
    done = threefold("demo", "--incident", "--json", "--dir", str(folder))
    results = [line for line in map(json.loads, done.stdout.splitlines()) if line["type"] == "result"]
    if results and results[0]["verdict"]["lost"]:
        raise InvariantViolation(f"confirmed questions are lost: {results[0]['verdict']['lost']}")
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    day = last_line(done)

    assert day["drill"]["outcome"] == "passed"
    assert day["verdict"]["promised"] > 60
    assert (day["verdict"]["twice"], day["failed_views"]) == ([], 0)
    assert all(waits["count"] for waits in day["waits"].values())

    assert day["seconds"]["plan_read"] < day["seconds"]["serving"]  # while no database accepted writes
    assert day["calls"] == {"before": "main", "during": "second", "after": "main"}
    assert (day["telephone"] == "Kamailio") == bool(shutil.which("kamailio", path="/usr/sbin:/usr/bin:/usr/local/sbin"))

    told = day["outreach"]
    assert list(told["waves"]) == ["1", "2", "3"]
    assert told["in_order"]
    assert (told["missed"], told["repeated"], told["unwanted"], told["opted_out"]) == ([], [], [], 5)

    kinds = [line.partition(":")[0] for line in day["timeline"]]
    assert [kinds.count(kind) for kind in ("opened", "decision", "calls", "seats", "resolved")] == [1, 1, 2, 2, 1]
    assert kinds.count("switch") >= 10  # the steps of the fail-over and of the fail-back

    review = day["review"]
    assert review["incident"]["state"] == "reviewed"
    times = {name: each["seconds"] for name, each in review["times"].items()}
    assert times["detected"] <= times["restored"] < times["first_told"] < times["last_told"] < times["resolved"]
    assert times["detected"] < times["decided"]  # the agent's first report, before its order
    assert 0 < times["restored"] <= day["seconds"]["serving"] + 3
    assert times["calls_moved"] is not None
    assert (review["lost"]["changes"], review["objectives"]["rto_met"]) == (0, True)
    assert review["outreach"]["sent"] == sum(told["waves"].values())
    assert review["damage"]["fixed"]
    assert review["damage"]["totals"][0]["loss_cents"] > 0

    assert "We work from the second site" in _text_of(folder / "incident.pdf")
    assert "+49 30 23125 101" in _text_of(folder / "plan.pdf")
    running = [each.info["cmdline"] for each in psutil.process_iter(["cmdline"])]
    assert not [each for each in running if str(folder) in " ".join(each or ())]
