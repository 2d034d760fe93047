"""The hand-over from a real `up`, whose keys are in its shell, to real units. `UnitRunner` stands in for systemd."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster, small_disk
from tests.support.service.manager import UnitRunner
from tests.support.sites.lost_site import RUNNING, keys_by_position, machine
from tests.support.waiting import HANG_S, midday_zone, until
from threefold.host.systemd import install, take_over
from threefold.host.systemd.shell_variables import keep_variables, missing_variables
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.systemd.units import Runtime
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused, ThreefoldError

pytestmark = pytest.mark.slow


class Units:
    """Runs the units of a plan. The ``broken`` one seems to run, and does nothing."""

    def __init__(self, plan, read_only):
        self.broken = ""
        self.all = {name: UnitRunner(plan.folder / name, plan.folder, read_only) for name in plan.files}

    def systemctl(self, verb, _option, *names):
        for name in names:
            self.all[name].stop()
            if verb == "restart" and name != self.broken:
                self.all[name].start()

    async def started(self, names, _clock):
        await until(lambda: all(self.all[name].pid for name in names if name != self.broken), "the units")


def _start_up(home, log, keys):
    """A new interpreter, because /proc shows the first variables of a process."""
    shell = {"PGPASSWORD": PASSWORD, "TZ": midday_zone(), "THREEFOLD_CONSOLE__LISTEN": f"127.0.0.1:{free_port()}"}
    command = [sys.executable, "-m", "threefold", "up", home, "--admin", SUPERUSER]
    with log.open("w") as out:
        return subprocess.Popen(
            command, env=os.environ | shell | keys, stdin=subprocess.DEVNULL, stdout=out, stderr=out
        )


async def test_up_ends_only_when_the_services_protect(tmp_path, monkeypatch):
    (uploads := tmp_path / "uploads").mkdir()
    async with cluster(18, settings={"fsync": "on"}) as primary, machine(tmp_path) as here:
        home = await here.init(primary, "--max-wait", "forever", "--files", f"uploads={uploads}")
        config, file, log = home / "threefold.toml", home / "threefold.env", tmp_path / "up.log"
        for name in ("S1", "S2"):
            config.write_text(config.read_text().replace(f"file:secrets/{name}.secret", f"env:{name}_SECRET"))
        with ExitStack() as cleanup:
            disk = cleanup.enter_context(small_disk(1))
            up = cleanup.enter_context(_start_up(home, log, keys_by_position(*here.stores)))
            cleanup.callback(up.terminate)
            await until(lambda: RUNNING in log.read_text(), "the start", HANG_S, log.read_text)

            keep_variables(file, {"S1_SECRET": "outdated", "S2_SECRET": "outdated"}, "root")
            runtime = Runtime(Path(sys.executable), "root", tmp_path / "state", "json")
            plan = install.plan_installation(system_services(read_folder(home), [], None), runtime, tmp_path)
            with pytest.raises(Refused, match="S1 answered 403"):
                take_over.check_hand_over(home, plan)
            keep_variables(file, missing_variables(home), "root")
            assert "PGPASSWORD" not in file.read_text()
            take_over.check_hand_over(home, plan)

            install.write_units(plan)
            units = Units(plan, disk)
            cleanup.callback(units.systemctl, "stop", "", *units.all)
            monkeypatch.setattr(take_over, "systemctl", units.systemctl)
            monkeypatch.setattr(take_over, "wait_until_started", units.started)
            units.broken = "threefold-protect@shop.service"
            with pytest.raises(ThreefoldError, match=r"do not protect.*keeps running"):
                await take_over.take_over(home, plan, SystemClock(), print)
            await asyncio.wait_for(primary.sql("CREATE TABLE by_up ()"), HANG_S)
            assert up.poll() is None

            units.broken = ""
            await take_over.take_over(home, plan, SystemClock(), print)
            assert up.wait(HANG_S) == 0
            await asyncio.wait_for(primary.sql("CREATE TABLE by_the_services ()"), HANG_S)
