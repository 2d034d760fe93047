"""The alerts that the processes of one machine share in the guard's folder."""

from pathlib import Path

from threefold.health.alerts.local_log import LocalLog
from threefold.kernel.clock import SystemClock
from threefold.protect.guard.folder import GuardFolder


def test_a_deleted_folder_is_not_brought_back(tmp_path: Path) -> None:
    home = tmp_path / "dr"
    log = LocalLog(GuardFolder(home / "guard", "crm"), SystemClock())
    log.reserve()
    assert not home.exists()
    home.mkdir()
    log.reserve()
    assert (home / "guard/crm.alerts").exists()
