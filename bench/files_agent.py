"""Runs the files agent on a rig for one folder, and fills that folder."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from typing import Final

import psutil

from bench.backrest import Figures
from bench.child import peak_mb
from bench.rig import Rig, cpu_of
from threefold.protect.components import open_parts
from threefold.protect.reports.files_beacon import find_agent

SET: Final = "attachments"
_STANDBY: Final = "threefold_files"
_FILES_PER_FOLDER: Final = 250
_SIZE_SPREAD: Final = 1.5  # sigma of the log-normal distribution: the median size is a third of the mean
_POLL_S: Final = 0.25
_MAX_WAIT_S: Final = 3600.0


def medians(runs: Sequence[Figures]) -> Figures:
    return {key: median(each[key] for each in runs) for key in runs[0]}


class Agent:
    """Adds ``folder`` to the rig's settings. The agent needs a running DRaaS server."""

    def __init__(self, rig: Rig) -> None:
        self._rig = rig
        self.folder = rig.base / SET
        self.folder.mkdir()
        (self.folder / "README").write_text("An empty folder would be reported as a missing volume.\n")
        with rig.home.config.open("a") as settings:
            settings.write(f'\n[[files]]\nname = "{SET}"\npath = "{self.folder}"\n')

    def fill(self, files: int, size: float) -> None:
        """Create files of ``size`` bytes in total. Their content is random, as that of PDF files and pictures."""
        numbers = random.Random(1)
        weights = [numbers.lognormvariate(0, _SIZE_SPREAD) for _ in range(files)]
        scale = size / sum(weights)
        for number, weight in enumerate(weights):
            upper, lower = divmod(number // _FILES_PER_FOLDER, 64)
            folder = self.folder / f"{upper:02x}/{lower:02x}"
            if number % _FILES_PER_FOLDER == 0:
                folder.mkdir(parents=True)
            (folder / numbers.randbytes(20).hex()).write_bytes(os.urandom(round(weight * scale)))
        os.sync()

    @contextmanager
    def running(self) -> Iterator[None]:
        """The agent ends by kill -9."""
        command = self._rig.threefold("files", "run", "--config", str(self._rig.config))
        self._rig.start("files", *command)
        try:
            yield
        finally:
            self._rig.stop("files", hard=True)
            self._rig.until(lambda: not self._replication("true"), "the end of the agent's connection")

    @contextmanager
    def waited_for(self) -> Iterator[None]:
        """Commits wait for the DRaaS server and the agent."""
        self.until_confirming()
        self._rig.require(f"FIRST 2 (threefold, {_STANDBY})")
        try:
            self._rig.until(lambda: self._replication("sync_state = 'sync'"), "the agent is synchronous")
            yield
        finally:
            self._rig.require("ANY 1 (threefold)")

    def until_confirming(self) -> None:
        query = _replication_query("flush_lsn IS NOT NULL").encode()
        with self._rig.connect() as database:  # a connection for each attempt would take processor time from the agent
            self._rig.until(lambda: bool(database.execute(query).fetchall()), "the agent confirms", _MAX_WAIT_S)

    def until_stored(self) -> None:
        """Wait until the agent's beacon shows that nothing is pending."""
        self.until_confirming()
        asyncio.run(asyncio.wait_for(self._until_stored(), _MAX_WAIT_S))

    async def _until_stored(self) -> None:
        process = self._rig.processes["files"]
        async with open_parts(self._rig.home.settings) as parts:
            while process.poll() is None:
                status, _ = await find_agent(parts.stores, parts.keyring, _STANDBY)
                sets = status.sets if status is not None and status.pid == process.pid else ()
                if sets and not (sets[0].starting or sets[0].pending_files):
                    return
                await asyncio.sleep(_POLL_S)
        raise RuntimeError(f"the agent ended: {(self._rig.base / 'files.log').read_text()[-2000:]}")

    def _replication(self, condition: str) -> bool:
        return bool(self._rig.sql(_replication_query(condition)))

    def peak_mb(self) -> float:
        return peak_mb(self._rig.processes["files"].pid)

    def cpu_s(self) -> float:
        """Return the processor time of the agent, with that of its workers that have ended."""
        process = psutil.Process(self._rig.processes["files"].pid)
        times = process.cpu_times()
        return cpu_of(process) + float(times.children_user + times.children_system)


def _replication_query(condition: str) -> str:
    return f"SELECT 1 FROM pg_stat_replication WHERE application_name = '{_STANDBY}' AND {condition}"
