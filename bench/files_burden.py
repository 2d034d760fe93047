"""What a busy log and many folders cost a commit without a file.

Two complete systems run side by side, and only one has the log or the attachments. One client commits on each in turn,
so that both see the same noise. The stores are on this machine, because a distance would hide the agent's share.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.backrest import Figures
from bench.files_agent import Agent
from bench.rig import Rig

_LOG: Final = "application.log"


def busy_log(folder: Path | None, megabytes: float, seconds: float) -> Figures:
    """Each request appends a line to a log in the set, and then commits."""

    def fill(root: Path) -> None:
        with (root / _LOG).open("w") as log:
            while log.tell() < megabytes * 1e6:
                log.write(f'{{"request":"{os.urandom(16).hex()}","message":"a page was shown"}}\n')

    def request(root: Path) -> None:
        with (root / _LOG).open("a") as log:
            log.write("a page was shown\n")

    return _compare(folder, seconds, fill, request)


def many_folders(folder: Path | None, attachments: int, seconds: float) -> Figures:
    """Zammad puts each attachment six folders deep. The agent needs root, or six inotify watches for each."""

    def fill(root: Path) -> None:
        for number in range(attachments):
            name = hashlib.sha256(b"%d" % number).hexdigest()
            parent = root.joinpath(name[:4], name[4:8], name[8:13], name[13:18], name[18:25], name[25:32])
            parent.mkdir(parents=True)
            (parent / name[32:]).write_bytes(b"%d" % number)

    return _compare(folder, seconds, fill, lambda _: None)


def _compare(
    folder: Path | None, seconds: float, fill: Callable[[Path], None], request: Callable[[Path], None]
) -> Figures:
    """The median milliseconds of a commit on each system, and the peak memory of the agent with the burden."""
    took: dict[str, list[float]] = {"without": [], "with": []}
    with ExitStack() as stack:
        databases = {}
        for variant in took:
            agent = Agent(rig := stack.enter_context(Rig(folder)))
            rig.sql("CREATE TABLE commits (at timestamptz)")
            if variant == "with":
                fill(agent.folder)
            for step in (rig.ours, agent.running, agent.waited_for):
                stack.enter_context(step())
            agent.until_stored()
            databases[variant] = stack.enter_context(rig.connect())
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for variant, database in databases.items():
                if variant == "with":
                    request(agent.folder)
                began = time.monotonic()
                database.execute("INSERT INTO commits VALUES (now())")
                took[variant].append((time.monotonic() - began) * 1000)
        return {variant: median(times) for variant, times in took.items()} | {"peak_mb": agent.peak_mb()}
