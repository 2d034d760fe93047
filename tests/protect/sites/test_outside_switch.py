"""Which folders stay with their own primary after a switch of sites."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.sites.settings_text import GOOD, store_sections, write_settings
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.settings.sections.sections import load


@pytest.mark.parametrize(
    ("host", "recovery", "stays"),
    [
        ("127.0.0.1", "", True),
        ("/run/postgresql", "", True),
        ("db.example", "", False),  # this host may have survived its primary
        ("127.0.0.1", 'site = "cloud"', False),
        ("127.0.0.1", 'listen = "10.2.0.5:5432"', False),  # the switch went to a third site
    ],
)
def test_only_a_single_site_that_does_not_know_the_target_stays(
    tmp_path: Path, host: str, recovery: str, stays: bool
) -> None:
    text = GOOD.format(system=f"[recovery]\n{recovery}", stores=store_sections()).replace("db.example", host)
    settings = load(write_settings(tmp_path, text))
    assert dsn_outside_switch(settings, 1, "cloud") == (settings.system.dsn if stays else None)
