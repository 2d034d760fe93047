"""What `check`, `status` and the sheet say about real stores that keep deleted objects, and about one that stops."""

from __future__ import annotations

import os
import re
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.sites.protect_process import site
from tests.support.storage.sftp_servers import openssh
from threefold.health.checks.attack import check_keeping
from threefold.health.checks.context import Context
from threefold.health.checks.settings_file import SettingsFile
from threefold.health.checks.store_room import remedy_of_keeping
from threefold.host.systemd.units import Runtime, Service, unit_files, variables_of
from threefold.kernel.local_files import store_memory
from threefold.kernel.output.finding import Severity
from threefold.protect.guard.guard_wiring import guard_folder
from threefold.protect.reports.store_memory import StoreMemory, recall, remember
from threefold.protect.reports.survival import Kept
from threefold.settings.sections.sections import load
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.keeping import Keeping

pytestmark = pytest.mark.slow
STANDING = "S1 and S2 keep what this site's keys delete, for 14 days. After an attack, a recovery needs both."


async def test_two_servers_that_keep_are_enough_and_a_store_that_has_stopped_is_a_warning() -> None:
    with ExitStack() as stack:
        servers = {name: stack.enter_context(openssh(keeps=True)) for name in ("S1", "S2")}
        async with site(start=False) as env:
            for name, server in servers.items():
                server.marked("crm")
                env.places[name] = f'url = "{server.url}"\nhost_key = "{server.host_key}"'
                env.secrets[f"{name}_SECRET"] = server.key_file.read_text()
            keys = r'access_key_id = "env:S[12]_KEY"\nsecret_access_key'
            env.config.write_text(re.sub(keys, "private_key", env.configure().read_text()))
            env.stores["S3"].start()
            await env.stores["S3"].ready()
            settings = load(env.config)
            remember(settings, keeping=[Kept("S3", keeps=True, longest_s=0)])

            await env.protect()
            status = await env.status_when(lambda found: found["leader"]["keeping"])
            assert status["attack"]["text"] == STANDING
            await env.status_when(lambda found: "keeping-reduced/S3/none" in [each["id"] for each in found["reasons"]])
            assert recall(settings).epoch

            servers["S2"].kill()
            checking = env.run("check", "--json")
            await checking.ended()
            assert "S1 and S2 keep what" in checking.output, "a silent store keeps its last answer"
            (settings.folder / store_memory(settings.system.name)).unlink()
            assert (await env.done("keys", "sheet"))["attack"] == STANDING, "the leader's beacon says it"


async def test_the_leader_has_no_answer_until_each_store_has_given_one() -> None:
    async with site() as env, env.parts() as parts:
        file = SettingsFile(env.config, parts.settings, lambda _: None)
        context = Context(parts=parts, primary=lambda: pytest.fail("no primary is needed"), read_fact=None, file=file)

        async def unknown() -> list[str]:
            return [each.id for each in await check_keeping(context) if each.severity is Severity.UNKNOWN]

        env.stores["S3"].kill()
        assert await unknown() == ["keeping-reduced/S3"]
        env.stores["S3"].start()
        await env.stores["S3"].ready()
        assert await unknown() == []
        env.stores["S3"].kill()
        assert await unknown() == []


@pytest.mark.parametrize("has_guard_folder", [True, False])
async def test_a_service_remembers_where_its_unit_may_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_guard_folder: bool
) -> None:
    async with site(start=False) as env:
        settings = load(env.configure())
        name = store_memory(settings.system.name)
        remember(settings, keeping=[Kept("S1")])
        (settings.folder / f"{name}.{os.getpid()}").mkdir()  # in the draft's place: even root cannot write now
        runtime = Runtime(Path("/usr/bin/python3"), "threefold", tmp_path / "state", "json")
        (unit,) = unit_files(Service("protect", "Protect", ("protect",)), runtime).values()
        monkeypatch.setenv("THREEFOLD_METRICS_TARGETS", variables_of(unit)["THREEFOLD_METRICS_TARGETS"])
        writable = guard_folder(settings) if has_guard_folder else runtime.state_dir
        writable.mkdir()
        os.utime(settings.folder / name, (1, 1))

        remember(settings, epoch=3, keeping=[Kept("S1", keeps=True)])
        assert (writable / name).exists()
        assert recall(settings) == StoreMemory(3, (Kept("S1", keeps=True),))


@pytest.mark.parametrize(("hours", "age"), [(14 * 24, "7d"), (5 * 24, "2d"), (36, "18h"), (1, "1h")])
def test_a_full_server_is_told_to_free_the_older_half_of_its_period(hours: int, age: str) -> None:
    keeping = Keeping(store="S1", keeps=True, period=timedelta(hours=hours))
    remedy = remedy_of_keeping(StoreConfig("S1", "sftp://dr@example.com/crm"), keeping)
    assert remedy.endswith(f"free dr --older-than {age}")
