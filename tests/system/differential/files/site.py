"""The site of the database's differential test, with a set of files and its agent."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

from tests.support.postgres.cluster import folder
from tests.support.processes import TimedOut, until
from tests.support.sites.upgrading import earlier_build
from tests.system.differential import history as database
from tests.system.differential.files.folders import Folders
from tests.system.differential.files.history import History
from tests.system.differential.files.oracle import Recovery, read_tree
from tests.system.differential.generator import STORES
from tests.system.differential.postgres import Wrong
from tests.system.differential.site import Site, events, kill
from threefold.postgres.binaries import find_binaries
from threefold.storage.files import set_keys

SET = "uploads"
RELEASED = "72964a72"
_AGENT_STREAMS = "SELECT 1 FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn > '0/0'"


def released_program(commit: str, into: Path) -> Path:
    """Export the sources of a commit, and return a `threefold` that runs them."""
    sources, program = shlex.quote(str(earlier_build(commit, into))), into / f"threefold-{commit}"
    python = f"PYTHONPATH={sources} PYTHONDONTWRITEBYTECODE= exec {shlex.quote(sys.executable)}"
    program.write_text(f'#!/bin/sh\n{python} -m threefold "$@"\n')
    program.chmod(0o755)
    return program


class FilesSite(Site):
    """A site whose commits also wait for the files agent. ``accept`` and ``follow`` apply from its next start on."""

    def __init__(self, home: Path, history: History, program: Path | None) -> None:
        lost_store = STORES[history.seed % len(STORES)]
        plain = database.History(
            seed=history.seed, layout=database.Layout.PLAIN, warm=False, segment_mib=1, lost_store=lost_store,
            ejected_store="", steps=(), trials=(),
        )  # fmt: skip
        super().__init__(home, plain, find_binaries().bin_dir, program)
        self.folders = Folders(self.old, history)
        self.accept: list[str] = []
        self.follow: list[str] = []
        self._base_settings = ""
        self._targets = (self.folder(home / "recovered") / str(number) for number in count())

    def use(self, program: Path | None) -> None:
        """Run the next commands with another build; None: this one."""
        self._program = program

    async def start(self) -> None:
        self.folders.create()
        await super().start()
        self._base_settings = (self.home / "threefold.toml").read_text()
        await self.start_agent()
        await self.primary.sql(
            "CREATE TABLE attachments ()",
            "ALTER SYSTEM SET synchronous_standby_names = 'FIRST 2 (threefold, threefold_files)'",
            "SELECT pg_reload_conf()",
        )
        await until(lambda: self.primary.sql(f"{_AGENT_STREAMS} AND sync_state = 'sync'"), "commits that wait")
        await self.result("snapshot")

    async def start_agent(self) -> None:
        self._write_settings()
        agent = self._running["agent"] = self.spawn("files", "run")

        async def confirms() -> bool:
            if agent.code is not None:
                raise Wrong(f"the files agent has ended: {agent.output[-900:]}")
            return bool(await self.primary.sql(_AGENT_STREAMS))

        await until(confirms, "confirmation by the files agent", output=lambda: agent.output, raises=TimedOut)

    async def stop_agent(self, *, cleanly: bool = True) -> None:
        async def is_gone() -> bool:
            return not await self.primary.sql(_AGENT_STREAMS)

        agent = self._running.pop("agent")
        agent.signal(signal.SIGTERM if cleanly else signal.SIGKILL)
        await agent.ended()
        await until(is_gone, "end of the agent's connection", raises=TimedOut)

    async def commit(self) -> None:
        await self.primary.sql("INSERT INTO attachments DEFAULT VALUES")

    async def status(self) -> dict[str, Any]:
        """Read what `threefold status` says about the set. The exit code depends on the state, and is ignored."""
        process = self.spawn("status", "--json")
        await process.ended()
        if not (results := events(process.output, "result")):
            raise Wrong(f"status has no result: {process.output[-900:]}")
        return results[-1]["files"][0]

    async def restore(self, at: str) -> Recovery:
        """Restore the set with `threefold files restore`, for a time or, with "", as it was last."""
        into = self.new_target()
        facts = await self.result("files", "restore", SET, "--into", into, *["--at", at] * bool(at))
        return self._recovery("files restore", facts)

    async def recover(self, at: str) -> Recovery:
        """Recover the database and the set with `threefold recover`, for a time or, with "", the end of the log."""
        data, files = self.new_target(), self.new_target()
        result = await self.result("recover", "--into", data, "--files-into", files, "--to", at or "latest")
        shutil.rmtree(data)
        return self._recovery("recover", result["files"][0])

    def has_stored_manifest(self) -> bool:
        """Whether a storage server's files contain the key of one of the set's manifests."""
        key = set_keys.numbered(set_keys.MANIFESTS, SET, 1).encode()
        return any(key in each.read_bytes() for each in self.stores.rglob("*") if each.is_file())

    def new_target(self) -> Path:
        return next(self._targets)

    async def lose(self) -> None:
        """Lose the agent, the primary, the DRaaS server and a store."""
        for name in ("agent", "protect", self.history.lost_store):
            kill(self._running.pop(name))
        await self.primary.pg_ctl("stop", "-m", "immediate")

    def _recovery(self, command: str, facts: dict[str, Any]) -> Recovery:
        return Recovery(command, read_tree(Path(facts["into"])), facts, str(self.folders.root))

    def _write_settings(self) -> None:
        """Write the settings. An unused one is left out, because an earlier build refuses it."""
        accept = f"accept = {json.dumps(self.accept)}\n" * bool(self.accept)
        follow = f"follow = {json.dumps(self.follow)}\n" * bool(self.follow)
        files = f'[[files]]\nname = "{SET}"\npath = "{self.folders.root}"\n{follow}'
        (self.home / "threefold.toml").write_text(self._base_settings.replace("[keys]", f"{accept}[keys]") + files)


@asynccontextmanager
async def files_site(history: History, program: Path | None, *, keep: bool = False) -> AsyncIterator[FilesSite]:
    here = FilesSite(Site.folder(folder("tf-files-")), history, program)
    try:
        await here.start()
        yield here
    finally:
        await here.stop()
        here.folders.close()
        if not keep:
            shutil.rmtree(here.home)
