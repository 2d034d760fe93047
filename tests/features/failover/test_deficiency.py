"""Missing redundancy: its kind, duration and frequency, also across restarts."""

from __future__ import annotations

import json

from threefold.features.failover.deficiency import Deficiency, missing_redundancy

NONE: dict[str, str] = {}


def _missing(stores: int | None = 3, *, standby: bool = True, protected: bool = True) -> dict[str, str]:
    return missing_redundancy(
        stores_voting=stores,
        standby_ready=standby,
        standby_why="no agent maintains a copy",
        protected=protected,
        protected_why="no protection service is running",
    )


def test_full_redundancy_is_not_deficient() -> None:
    assert _missing() == {}
    assert not Deficiency().observe(1.0, _missing()).deficient


def test_an_unknown_number_of_stores_is_not_deficient() -> None:
    assert _missing(None) == {}


def test_each_missing_part_and_the_whole_period_have_a_duration() -> None:
    now = Deficiency().observe(1.0, _missing(2))
    now = now.observe(10.0, _missing(2, standby=False))
    now = now.observe(5.0, _missing(3, standby=False))
    assert [(lack.what, lack.since_s) for lack in now.lacks()] == [("standby", 5.0)]
    assert (now.count, now.total_s, now.spell_s) == (1, 15.0, 15.0)
    now = now.observe(2.0, NONE)
    assert (now.deficient, now.count, now.total_s, now.spell_s) == (False, 1, 17.0, 0.0)
    now = now.observe(100.0, _missing(protected=False))
    assert (now.count, now.total_s) == (2, 17.0)


def test_a_clock_that_steps_back_does_not_reduce_the_total() -> None:
    now = Deficiency().observe(0.0, _missing(2)).observe(10.0, _missing(2)).observe(-50.0, _missing(2))
    assert now.total_s == 10.0


def test_the_duration_includes_a_restart() -> None:
    now = Deficiency().observe(0.0, _missing(2, standby=False)).observe(30.0, _missing(2, standby=False))
    restored = Deficiency.from_record(json.loads(json.dumps(now.record())), away_s=60.0)
    assert {lack.what: lack.since_s for lack in restored.lacks()} == {"stores": 90.0, "standby": 90.0}
    assert (restored.count, restored.total_s, restored.spell_s) == (1, 90.0, 90.0)
    assert restored.lacks()[1].text == "2 of three stores vote"


def test_a_restart_of_a_redundant_system_is_not_a_deficiency() -> None:
    now = Deficiency().observe(0.0, _missing(2)).observe(5.0, NONE)
    restored = Deficiency.from_record(now.record(), away_s=3600.0)
    assert (restored.deficient, restored.count, restored.total_s) == (False, 1, 5.0)
