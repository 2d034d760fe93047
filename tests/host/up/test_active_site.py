"""`threefold up` does not start the former primary after a fail-over."""

from pathlib import Path

import pytest

from threefold.host.up.lost_primary import is_active
from threefold.kernel.errors import Refused, Unavailable


def test_the_former_primary_starts_only_if_the_other_site_is_not_active(tmp_path: Path) -> None:
    unknown = {"active_site": None, "sites_trouble": "too few stores answer"}
    assert not is_active(tmp_path, "b", {"active_site": "a"})
    with pytest.raises(Refused, match="holds nothing"):
        is_active(tmp_path, "b", {"active_site": "b"})
    (tmp_path / "PG_VERSION").write_text("18\n")
    assert is_active(tmp_path, "b", {"active_site": "b"})
    with pytest.raises(Unavailable):
        is_active(tmp_path, "b", unknown)
    (tmp_path / "standby.signal").touch()
    assert not is_active(tmp_path, "b", unknown)
