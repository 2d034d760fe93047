"""`threefold up` starts its guard again when that has ended, but not while it is still starting."""

import asyncio
import os
import subprocess
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.support.storage.pruning import ManualClock
from threefold.host.up import guard
from threefold.host.up.guard import GuardDuty, GuardKeeper
from threefold.host.up.restarts import RestartCallbacks


class SkippingClock(ManualClock):
    async def sleep(self, seconds):
        self.at += timedelta(seconds=seconds)
        await asyncio.sleep(0)


def ended_process():
    with subprocess.Popen(["true"]) as process:
        return process.pid


@pytest.mark.parametrize(
    ("exists", "locks_after_s", "is_started_again"), [(True, 30, False), (True, 1000, True), (False, 30, True)]
)
async def test_a_slow_start_is_no_failure(tmp_path, monkeypatch, exists, locks_after_s, is_started_again):
    clock, warnings = SkippingClock(), []
    pid = os.getpid() if exists else ended_process()
    monkeypatch.delenv(guard.OWN_GUARD, raising=False)
    monkeypatch.setattr(guard, "start_guard", lambda *_: pid)
    monkeypatch.setattr(guard, "runs_this_version", lambda _: False)
    monkeypatch.setattr(guard, "guard_is_frozen", lambda _: False)
    monkeypatch.setattr(guard, "running_pid", lambda _: pid if locks_after_s < clock.monotonic() < 100 else None)
    duty = GuardDuty(SimpleNamespace(log="guard.log"), tmp_path, tmp_path / "new", lambda: clock.monotonic() >= 100)
    keeper = GuardKeeper(duty, RestartCallbacks(warnings.append, lambda _: None), clock)
    keeper.start()
    await keeper.keep_running()
    assert warnings[:1] == (["the guard does not run; its log is guard.log"] if is_started_again else [])
