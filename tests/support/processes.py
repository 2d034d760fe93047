"""Processes for tests, such as a command or a storage server. Their output goes to a file.

Each can be killed, stopped and waited for.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Failed, TimedOut, until
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET

# Like `threefold storage serve`, but without the slow imports of the command line.
_SERVE = """
import sys
from pathlib import Path
from threefold.storage.server.engine import EngineOptions
from threefold.storage.server.server_process import ServeConfig, create_bucket, serve
folder, port, min_free = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
engine = EngineOptions(min_free_bytes=min_free, journal_file_bytes=4 * 2**20)  # smaller files are quicker to create
create_bucket(folder, "crm-dr", options=engine)
serve(ServeConfig(data_dir=folder, port=port, engine=engine), on_ready=lambda *_: print("serving", flush=True))
"""

VERB = "from threefold.cli.main import run; run()"


class Process:
    """A Python process. ``output``: its output on stdout and stderr.

    ``forked``: from a server with the imports done (forked.py), after which it calls ``prepare``. Otherwise a new
    interpreter starts, also for each of its children.
    """

    def __init__(
        self,
        arguments: Sequence[str | Path],
        log: Path,
        environment: Mapping[str, str],
        *,
        forked: bool = True,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        self._log = log
        with log.open("ab") as file:
            self._from = file.tell()
        self._process = (
            Forked(arguments, stdout=log, stderr=log, environment=environment, prepare=prepare)
            if forked
            else _interpreter(arguments, log, environment)
        )

    @property
    def name(self) -> str:
        return self._log.name

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def code(self) -> int | None:
        return self._process.poll()

    @property
    def output(self) -> str:
        return self._log.read_bytes()[self._from :].decode(errors="replace")

    def rss(self) -> int:
        return int(psutil.Process(self.pid).memory_info().rss)

    def signal(self, number: int) -> None:
        """Does nothing if the process has ended, because its process id may have been reused."""
        with suppress(ProcessLookupError):
            self._process.send_signal(number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self._process.wait(HANG_S)

    async def ended(self, within: float = HANG_S) -> int:
        await until(
            lambda: self.code is not None, f"an end of {self._log.name}", within, lambda: self.output, raises=TimedOut
        )
        assert self.code is not None
        return self.code

    async def wait_for_output(self, text: str, within: float = HANG_S) -> None:
        def printed() -> bool:
            if text not in self.output and self.code is not None:
                raise Failed(f"ended with {self.code} without printing {text!r}: {self.output[-2000:]}")
            return text in self.output

        await until(printed, f"{text!r} in {self._log.name}", within, lambda: self.output, raises=TimedOut)


def has_ended(process: psutil.Process) -> bool:
    """Whether the process is gone or a zombie. Its parent may reap it between two questions."""
    with suppress(psutil.NoSuchProcess):
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    return True


def pid_has_ended(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return has_ended(psutil.Process(pid))
    return True


def _interpreter(arguments: Sequence[str | Path], log: Path, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    with log.open("ab") as file:
        return subprocess.Popen(
            [sys.executable, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            env={**os.environ, **environment},
            start_new_session=True,
        )


@dataclass
class Storage:
    """A storage server and its disk."""

    name: str
    data: Path
    log: Path
    port: int = field(default_factory=free_port)
    min_free: int = 64 * 2**20
    process: Process | None = None

    def start(self) -> None:
        secrets = {ENV_KEY: self.name, ENV_SECRET: f"the secret of {self.name}"}
        self.process = Process(["-c", _SERVE, self.data, str(self.port), str(self.min_free)], self.log, secrets)

    async def ready(self) -> None:
        assert self.process is not None
        await self.process.wait_for_output("serving")

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.signal(number)

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()

    def stop(self) -> None:
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.signal(signal.SIGCONT)

    def wipe(self) -> None:
        """Replaces the disk of a stopped server by an empty one."""
        shutil.rmtree(self.data)
