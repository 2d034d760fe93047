"""`recover --files-later` on a site whose application, DRaaS server and files agent work while the old files follow."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.support.console import console
from tests.support.fault_proxy import FINE, Act, Fault, FaultProxy
from tests.support.postgres.cluster import Cluster, folder
from tests.support.sites.protect_process import Process, Site, site, until
from tests.support.storage.files import write_files
from tests.support.storage.written_versions import found_in
from threefold.postgres.server.process import Server
from threefold.protect.files.late_restore.record import read_state
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.recover.folder.running_mark import is_present, system_id
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import NO_LIMIT, Horizon
from threefold.storage.files.compaction import compact

pytestmark = pytest.mark.slow
WAIT = "FIRST 2 (threefold, threefold_files)"
CONFIRMING = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn IS NOT NULL"
SETS = "".join(f'[[files]]\nname = "{name}"\npath = "{name}"\n' for name in ("docs", "key"))
OLD = {f"{number // 100:02}/{number:04}": b"old %d" % number for number in range(1500)}  # the oldest first
SCAN = os.urandom(5_000_000)  # older still, and in a pack of its own
PLACED, AWAITED = list(OLD)[800:], list(OLD)[:800]  # after the batches of 100, 200 and 400 files


@dataclass
class Disaster:
    """A site after the loss of its primary and its files. With ``slow``, the stores never send the oldest file."""

    here: Site
    slow: Path
    proxies: list[FaultProxy]

    @property
    def docs(self) -> Path:
        return self.here.home / "docs"

    def heal(self) -> None:
        for each in self.proxies:
            each.selector = None

    def new_server(self) -> Server:
        old = self.here.primary.server
        self.here.servers.append(server := Server(old.binaries, folder("tf-recovered-") / "data", old.port))
        self.here.primary = Cluster(server, server.data_dir.parent)
        return server

    async def recover_in_part(self, *options: str) -> Process:
        """Returns the command, which is suspended after its third batch."""
        server = self.new_server()
        arguments = "--into", server.data_dir, "--start", "--port", str(server.port), "--production", "--files-later"
        process = self.here.run("recover", *arguments, *options, config=self.slow)
        await process.wait_for_output("The application can start")
        await self.until_three_batches()
        process.signal(signal.SIGSTOP)
        return process

    async def until_three_batches(self) -> None:
        await until(lambda: getattr(read_state(self.docs), "files", 0) == len(AWAITED) + 1, "three batches")

    def destroy(self) -> None:
        for each in self.here.processes:
            each.kill()
        self.here.destroy_primary()
        shutil.rmtree(self.docs)
        (self.here.home / "key").unlink()


async def _protect(here: Site) -> Process:
    """Returns the agent, for which commits then wait."""
    await here.protect()
    agent = here.run("files", "run", log="files")
    await until(lambda: here.primary.sql(CONFIRMING), "a confirming agent", output=lambda: agent.output)
    await here.primary.set(synchronous_standby_names=WAIT)
    await here.status_when(lambda status: all(each["rpo_seconds"] == 0 for each in status["files"]))
    await here.done("snapshot")
    return agent


async def _commit(here: Site) -> None:
    await here.primary.sql("INSERT INTO uploads VALUES (1)")


@asynccontextmanager
async def _disaster() -> AsyncIterator[Disaster]:
    async with site(settings={"synchronous_standby_names": WAIT}) as here:
        write_files(here.home / "docs", OLD)
        write_files(here.home, {"key": b"secret"})
        for number, name in enumerate(OLD):
            os.utime(here.home / "docs" / name, (number + 10, number + 10))
        here.configure(more=SETS)
        await _protect(here)
        await here.primary.sql("CREATE TABLE uploads (n int)")
        write_files(here.home, {"scan": SCAN})
        os.utime(here.home / "scan", (1, 1))
        (here.home / "scan").rename(here.home / "docs/scan")
        await _commit(here)
        async with here.parts() as parts, open_catalogue(set_stores(parts, "docs")) as catalogue:
            pack = catalogue.place(catalogue.versions(b"scan")[-1].chunks[0]).key
        with ExitStack() as stack:
            ports = here.ports
            proxies = {name: stack.enter_context(FaultProxy(port)) for name, port in ports.items()}
            for each in proxies.values():
                each.selector = lambda head: Act(Fault.BLACK_HOLE) if pack in head else FINE
            here.ports = {name: each.port for name, each in proxies.items()}
            slow, here.ports = here.configure(more=SETS, to="slow.toml"), ports
            (disaster := Disaster(here, slow, list(proxies.values()))).destroy()
            yield disaster


async def _use(here: Site, docs: Path) -> dict[str, bytes]:
    """Changes the set as an application does, and returns the files that it must have in the end."""
    written = {"new/upload": b"new", PLACED[0]: b"replaced", AWAITED[0]: b"written before the old one came"}
    write_files(docs, written | {AWAITED[1]: b"written, and deleted below"})
    await _commit(here)
    for name in (AWAITED[1], PLACED[1]):
        (docs / name).unlink()
    (docs / PLACED[2]).rename(docs / "renamed")
    before = (docs / PLACED[3]).stat()
    (docs / PLACED[3]).write_bytes(same_size := OLD[PLACED[3]].upper())
    os.utime(docs / PLACED[3], ns=(before.st_atime_ns, before.st_mtime_ns))
    (docs / "03").rmdir()  # all its files are still to come
    await _commit(here)
    kept = {name: content for name, content in OLD.items() if name not in {AWAITED[1], *PLACED[1:3]}}
    return kept | written | {"scan": SCAN, "renamed": OLD[PLACED[2]], PLACED[3]: same_size}


def _files_in(root: Path) -> dict[str, bytes]:
    return {path.decode(): content for path, content in found_in(root).items() if isinstance(content, bytes)}


async def _docs_when(here: Site, **wanted: Any) -> dict[str, Any]:
    """Returns the status of the set once it has these values."""
    return (await here.status_when(lambda status: wanted.items() <= status["files"][0].items()))["files"][0]


async def _printed(here: Site, *arguments: str) -> str:
    process = here.run(*arguments)
    assert await process.ended() == 0, process.output
    return " ".join(process.output.split())


async def test_the_application_works_while_its_old_files_follow_and_after_a_kill() -> None:
    async with _disaster() as disaster:
        here, docs = disaster.here, disaster.docs
        recovery = await disaster.recover_in_part()
        for text in ("accepts writes", "contains key", "threefold protect", "The files of docs follow, newest first"):
            assert text in recovery.output
        assert (here.home / "key").read_bytes() == b"secret"
        assert [name for name in _files_in(docs) if not name.startswith(".") and name not in PLACED] == []
        async with here.parts() as parts:
            assert not is_present("recover", system_id(parts))  # `threefold up` would wait
        left = (await _docs_when(here, agent_runs=False))["restore"]
        assert (left["running"], left["files"]) == (True, 801)

        agent = await _protect(here)
        expected = await _use(here, docs)
        await _docs_when(here, restore=left, protection="protected", reasons=[], files=len(expected))
        assert "docs are being restored, newest first, with 801 files (5.0 MB) to go" in await _printed(here, "status")

        recovery.kill()
        (reason,) = (await _docs_when(here, restore=left | {"running": False}, rpo_seconds=0))["reasons"]
        assert (reason["kind"], reason["hint"]) == ("restore-interrupted", left["command"])
        printed = await _printed(here, "status")
        assert f"their restore was interrupted, with 801 files (5.0 MB) to go hint: {left['command']}" in printed
        agent.kill()
        (docs / PLACED[4]).unlink()  # neither the restore nor the agent sees this
        del expected[PLACED[4]]
        agent = here.run("files", "run", log="files")
        await _commit(here)
        await _docs_when(here, files=len(expected), reasons=[reason])

        disaster.heal()
        command = shlex.split(left["command"])
        continued = here.run(command[1], *command[4:], "--json", config=Path(command[3]))
        assert await continued.ended() == 0, continued.output
        assert _files_in(docs) == expected
        result = json.loads(continued.output.splitlines()[-1])["files"][0]
        assert (result["complete"], result["conflicts"]["count"]) == (True, 2)
        await _commit(here)
        await _docs_when(here, restore=None, protection="protected", files=len(expected))
        (docs / AWAITED[2]).unlink()
        await _docs_when(here, protection="protected", files=len(expected) - 1)
        assert "deleted or rewritten" not in agent.output


async def test_a_second_disaster_after_a_prune_has_the_old_files_and_the_new_uploads() -> None:
    async with _disaster() as disaster:
        here = disaster.here
        recovery = await disaster.recover_in_part("--json")
        (start,) = [line for line in map(json.loads, recovery.output.splitlines()) if "application_can_start" in line]
        assert [each["follows"] for each in start["so_far"]["files"]] == [True, False]
        await _protect(here)
        expected = await _use(here, disaster.docs)
        async with here.parts() as parts:
            async with open_catalogue(stores := set_stores(parts, "docs")) as catalogue:
                tomorrow = Horizon(max(catalogue.summary.branches), NO_LIMIT, datetime.now(UTC) + timedelta(days=1))
            assert (await compact(stores, tomorrow, repack=True)).dropped  # as a prune that keeps no earlier moment
        await here.done("prune")
        write_files(disaster.docs, {"last": b"the last upload"})
        await _commit(here)
        disaster.destroy()
        here.stores["S1"].kill()

        server = disaster.new_server()
        process = here.run("recover", "--into", server.data_dir, "--production")
        await process.ended()
        assert _files_in(disaster.docs) == expected | {"last": b"the last upload"}, process.output


async def test_the_console_offers_it_and_shows_what_is_left() -> None:
    async with _disaster() as disaster, console(disaster.here, config=disaster.slow) as running:
        into = str(disaster.new_server().data_dir)

        async def shows(path: str, text: str) -> None:
            async def is_shown() -> bool:
                return text in (await running.get(path)).text

            await until(is_shown, f"{text!r} on {path}")

        await shows(f"/actions/recover-application?into={into}", "Let the old files follow")
        job = await running.start("recover-application", into=into, files="later")
        await shows(job, "The application can start")
        await disaster.until_three_batches()
        pid = int((disaster.here.home / "console-slow/jobs/crm" / Path(job).name / "pid").read_text())
        os.kill(pid, signal.SIGSTOP)
        await shows("", "docs are being restored, newest first, with 801 files")
        os.kill(pid, signal.SIGKILL)
        assert "files=later" in (await running.ended(job, "interrupted")).html
        await shows("", "their restore was interrupted, with 801 files")
        disaster.heal()
        await running.ended(await running.start("recover-application", into=into, files="later"))
        assert _files_in(disaster.docs) == OLD | {"scan": SCAN}
