"""A shell finds the guard of a unit that sees another boot id, as under systemd-nspawn."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from threefold.kernel.clock import SystemClock
from threefold.kernel.machine import machine_id
from threefold.protect.guard.folder import GuardFolder
from threefold.protect.guard.process_lock import running_pid, take_lock


@pytest.fixture
def boot_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(machine_id, "_CONTAINER", tmp_path / "container")
    monkeypatch.setattr(machine_id, "_BOOT", tmp_path / "boot_id")
    (tmp_path / "boot_id").write_text("of-the-unit")
    return tmp_path / "boot_id"


async def test_only_the_holder_of_the_lock_is_taken_for_the_guard(tmp_path: Path, boot_id: Path) -> None:
    folder = GuardFolder(tmp_path, "shop")
    lock = await take_lock(folder, SystemClock())
    try:
        boot_id.write_text("of-the-shell")
        assert running_pid(folder) == os.getpid()
        folder.lock.write_text(f"{os.getppid()} another container")
        assert running_pid(folder) is None
    finally:
        os.close(lock)


def test_under_nspawn_the_identity_changes_only_with_a_boot(tmp_path: Path, boot_id: Path) -> None:
    assert "of-the-unit" in machine_id.this_machine()
    (tmp_path / "container").write_text("systemd-nspawn\n")
    machine, boot = machine_id.this_machine(), machine_id.this_boot()
    boot_id.write_text("of-the-shell")
    assert (machine_id.this_machine(), machine_id.this_boot()) == (machine, boot)
    os.utime(tmp_path / "container", (1, 1))
    assert machine_id.this_machine() != machine
    assert machine_id.this_boot() != boot
