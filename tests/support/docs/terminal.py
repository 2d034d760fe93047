"""A shell in which tests run commands as a reader types them. It keeps its folder and its variables.

async with terminal() as shell:
    await shell.run("cd crm")
    up = await shell.start("threefold up", UP)   # as in a terminal of its own
    await up.interrupt()                                        # Ctrl-C
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psutil

from tests.support.postgres.cluster import binaries, folder
from tests.support.waiting import Failed, delay_thread, until

FOLDERS = ("srv", "mnt", "tmp")  # of the machine; the commands get their own, below the terminal's folder


UP = "threefold down"  # in the last lines that `threefold up` prints when everything runs
TIMEOUT_S = 300.0  # for one command, on a machine that does other things as well


class Typed:
    """A command that was typed. ``output`` is its output, stdout and stderr."""

    def __init__(self, text: str, files: Path) -> None:
        self.text = text
        self._files = files

    @property
    def output(self) -> str:
        file = self._files.with_suffix(".out")
        return file.read_text(errors="replace") if file.exists() else ""

    @property
    def code(self) -> int | None:
        file = self._files.with_suffix(".code")
        return int(file.read_text()) if file.exists() else None

    async def ended(self, within: float = TIMEOUT_S) -> int:
        await until(lambda: self.code is not None, f"end of `{self.text}`", within, lambda: self.output)
        assert self.code is not None
        return self.code

    async def says(self, text: str, within: float = TIMEOUT_S) -> None:
        def heard() -> bool:
            if text not in self.output and self.code is not None:
                raise Failed(f"`{self.text}` ended with {self.code} and never said {text!r}:\n{self.output[-3000:]}")
            return text in self.output

        await until(heard, f"{text!r} from `{self.text}`", within, lambda: self.output)

    async def interrupt(self) -> int:
        """Ctrl-C. Returns the exit code."""
        os.killpg(int(self._files.with_suffix(".group").read_text()), signal.SIGINT)
        return await self.ended()


class Terminal:
    """Made by `terminal`."""

    def __init__(self, home: Path, environment: Mapping[str, str]) -> None:
        self.home = home
        self._typed = 0
        self._files = home / ".typed"
        self._files.mkdir()
        self._shell = subprocess.Popen(
            ["bash", "--norc", "--noprofile"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=home,
            env=dict(environment),
            start_new_session=True,
            # A test run in the background ignores SIGINT, and bash cannot trap a signal that it inherits as ignored.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
            text=True,
        )
        self._send("set -m")  # a process group for each command in the background, so that it can be interrupted

    async def run(self, text: str, within: float = TIMEOUT_S) -> Typed:
        """Until it ends, with whatever code."""
        typed, files = self._new(text)
        self._send(f". {files}.sh > {files}.out 2>&1 < /dev/null; echo $? > {files}.new; mv {files}.new {files}.code")
        await typed.ended(within)
        return typed

    async def start(self, text: str, says: str, within: float = TIMEOUT_S) -> Typed:
        """A command that runs beside the next ones, as soon as it says that."""
        typed, files = self._new(text)
        ends = f". {files}.sh; echo $? > {files}.new; mv {files}.new {files}.code"
        self._send(f"( trap : INT; {ends} ) > {files}.out 2>&1 < /dev/null & echo $! > {files}.group")
        await typed.says(says, within)
        return typed

    def variable(self, name: str, value: str) -> None:
        """Set a variable of the commands that follow."""
        self._send(f"export {name}={shlex.quote(value)}")

    def _new(self, text: str) -> tuple[Typed, Path]:
        self._typed += 1
        files = self._files / str(self._typed)
        files.with_suffix(".sh").write_text(f"{text}\n")
        return Typed(text, files), files

    def _send(self, line: str) -> None:
        assert self._shell.stdin is not None
        self._shell.stdin.write(f"{line}\n")
        self._shell.stdin.flush()

    def close(self) -> None:
        """End the shell and every process that works in the folder, PostgreSQL in a way that frees its memory."""
        self._shell.kill()
        self._shell.wait()
        left = _processes_of(self.home)
        for each in left:
            with suppress(psutil.Error):
                each.send_signal(signal.SIGCONT)
                each.send_signal(signal.SIGQUIT if "postgres" in each.name() else signal.SIGKILL)
        _, left = psutil.wait_procs(left, timeout=10)
        for each in left:
            with suppress(psutil.Error):
                each.kill()


def _processes_of(home: Path) -> list[psutil.Process]:
    """Those whose command line or current folder is in ``home``."""
    found = []
    for each in psutil.process_iter():
        with suppress(psutil.Error):
            if str(home) in " ".join([*each.cmdline(), each.cwd()]):
                found.append(each)
    return found


@asynccontextmanager
async def terminal(**variables: str) -> AsyncIterator[Terminal]:
    """In an empty folder, with `threefold` and PostgreSQL's programs in PATH."""
    home = folder("tf-docs-")
    for name in FOLDERS:
        (home / name).mkdir()
    path = [str(Path(sys.executable).parent), str(binaries(18).bin_dir), os.environ["PATH"]]
    own = {name: value for name, value in os.environ.items() if not name.startswith(("THREEFOLD_", "PG"))}
    shell = Terminal(home, {**own, "PATH": os.pathsep.join(path), "COLUMNS": "200", **variables})
    try:
        yield shell
    finally:
        shell.close()
        for _ in range(3):  # a process that just ended may have written a last file
            shutil.rmtree(home, ignore_errors=True)
            if not home.exists():
                break
            delay_thread(0.1)
