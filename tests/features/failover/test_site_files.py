"""The paths that cannot be a standby's copy, because keeping it up to date would change files that are in use."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.sites.settings_text import load_good, store_sections
from threefold.features.failover.failover_wiring import _conflict

APP = '[[files]]\nname = "app"\npath = "/srv/app"\n'
UPLOADS = '[[files]]\nname = "uploads"\npath = "/srv/app/var/uploads"\n'
SHARED = f'{UPLOADS}on_failover = "shared"\n'
RECOVERY = '[recovery]\ndata_dir = "/srv/standby"\n'


@pytest.mark.parametrize(
    ("data_dir", "sets", "refusal"),
    [
        ("/srv/db", APP + UPLOADS, None),
        ("/srv/db", APP + SHARED, "contains /srv/app/var/uploads,"),
        ("/srv/db", f'{APP}exclude = ["var"]\n{SHARED}', None),
        ("/srv/app/db", APP, "contains /srv/app/db,"),
        ("/srv/app/db", f'{APP}exclude = ["db"]\n', "contains /srv/app/db.files,"),
        ("/srv/app/db", f'{APP}exclude = ["db*"]\n', None),
        ("/srv/db", APP + APP.replace('"app"', '"twin"'), "another set also has the path"),
    ],
)
def test_a_copy_contains_nothing_that_is_in_use(tmp_path: Path, data_dir: str, sets: str, refusal: str | None) -> None:
    settings = load_good(tmp_path, f'data_dir = "{data_dir}"', store_sections() + RECOVERY + sets)
    found = _conflict(settings, settings.sites()[0], settings.files[0])
    assert refusal in found.message if found and refusal else found is refusal
