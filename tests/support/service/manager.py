"""Runs unit files: with systemd where it manages the machine, otherwise with `UnitRunner`. Both need root."""

from __future__ import annotations

import os
import secrets
import shlex
import signal
import socket
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

import psutil

from threefold.host.systemd.systemctl import systemctl
from threefold.host.systemd.units import values_of
from threefold.kernel.disk.variables_file import read_variables
from threefold.kernel.installation import systemd_runs


class SystemdUnit:
    """A unit in /run under a name of its own, so that the machine's services and /etc stay as they are."""

    def __init__(self, file: Path) -> None:
        self._name = f"tf-test-{secrets.token_hex(4)}-{file.stem}"
        self._file = Path("/run/systemd/system", f"{self._name}.service")
        self._file.write_text(file.read_text().replace(f"={file.stem}\n", f"={self._name}\n"))
        systemctl("daemon-reload")

    def _show(self, key: str) -> str:
        return systemctl("show", "--value", f"--property={key}", self._file.name).strip()

    @property
    def pid(self) -> int:
        """0 until the process has reported that it is ready."""
        return int(self._show("MainPID")) if self._show("SubState") == "running" else 0

    @property
    def log(self) -> str:
        return subprocess.check_output(["journalctl", "-qa", "--output=cat", f"--identifier={self._name}"], text=True)

    def start(self) -> None:
        systemctl("start", "--no-block", self._file.name)

    def stop(self) -> None:
        systemctl("stop", self._file.name)

    def close(self) -> None:
        self.stop()
        self._file.unlink()
        systemctl("daemon-reload")


class UnitRunner:
    """Follows a unit's commands, environment, writable paths, readiness, watchdog, restart and kill mode.

    It changes the user only for a unit that may read all files, and applies no other part of the sandbox.
    """

    def __init__(self, file: Path, scratch: Path, read_only: Path) -> None:
        self._text, self._read_only = file.read_text(), read_only
        self._folder = scratch / file.stem
        self._folder.mkdir(exist_ok=True)
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        (self._folder / "log").touch()
        self.pid = 0

    @property
    def log(self) -> str:
        """Without the prefixes for the priority, which the journal removes."""
        lines = (self._folder / "log").read_text().splitlines(keepends=True)
        return "".join(line[3:] if line.startswith("<") else line for line in lines)

    def start(self) -> None:
        self._stopping.clear()
        self._thread = threading.Thread(target=self._keep_running, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread:
            self._thread.join()
        (self._folder / "backoff").unlink(missing_ok=True)

    close = stop

    def _values(self, key: str) -> list[str]:
        return values_of(self._text, key)

    def _keep_running(self) -> None:
        while not self._stopping.is_set():
            code = self._run_once()
            if self._stopping.is_set() or self._values("Restart") != ["always"]:
                return
            self._spawn("ExecStopPost", SERVICE_RESULT="exit-code" if code else "success").wait()

    def _run_once(self) -> int:
        address, watchdog_s = secrets.token_hex(8), int((self._values("WatchdogSec") or ["0"])[-1])
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
            listener.bind(f"\0{address}")
            listener.settimeout(0.2)
            process = self._spawn("ExecStart", NOTIFY_SOCKET=f"@{address}", WATCHDOG_USEC=str(watchdog_s * 10**6))
            last_message, children = 0.0, set()
            while process.poll() is None and not self._stopping.is_set():
                if self._values("KillMode") != ["process"] and self.pid:
                    with suppress(psutil.Error):
                        children.update(psutil.Process(process.pid).children())
                with suppress(TimeoutError):
                    if listener.recv(100) == b"READY=1":
                        self.pid = process.pid
                    last_message = time.monotonic()
                if self.pid and time.monotonic() - last_message > watchdog_s:
                    process.send_signal(signal.SIGABRT)
                    process.send_signal(signal.SIGCONT)
        self.pid = 0
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(90)
        for each in (process, *children):
            with suppress(psutil.Error):
                each.kill()
        return process.wait()

    def _spawn(self, key: str, **variables: str) -> subprocess.Popen[bytes]:
        program, *arguments = self._values(key)
        variables |= dict(each.split("=", 1) for each in self._values("Environment"))
        for line in self._text.splitlines():
            if line.startswith("EnvironmentFile=-"):
                variables |= read_variables(Path(line.partition("=-")[2].replace("%%", "%")), for_systemd=True)
        writable = [str(self._folder), *(each.removeprefix("-") for each in self._values("ReadWritePaths"))]
        mounts = [["--bind", path, path] for path in writable if Path(path).exists()]
        mounts += [["--bind", *each.split(":")] for each in self._values("BindReadOnlyPaths")]
        mounts += [["-o", "remount,bind,ro", path] for path in (str(self._read_only), "/")]
        user = []
        if self._values("AmbientCapabilities") == ["CAP_DAC_READ_SEARCH"]:
            capabilities = (f"--{each}=-all,+dac_read_search" for each in ("inh-caps", "ambient-caps", "bounding-set"))
            user = ["setpriv", "--reuid", *self._values("User"), "--no-new-privs", *capabilities]
        script = " && ".join([*(shlex.join(["mount", "-n", *each]) for each in mounts), 'exec "$@"'])
        with (self._folder / "log").open("ab") as log:
            status = os.fstat(log.fileno())
            variables |= {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}", "RUNTIME_DIRECTORY": str(self._folder)}
            return subprocess.Popen(
                [
                    "unshare",
                    "--mount",
                    "--propagation=private",
                    "sh",
                    "-c",
                    script,
                    "sh",
                    *user,
                    program.lstrip("-:"),
                    *arguments,
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd="/",
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **variables},
                start_new_session=True,
            )


Unit = SystemdUnit | UnitRunner


def load_unit(file: Path, scratch: Path, read_only: Path) -> Unit:
    return SystemdUnit(file) if systemd_runs() else UnitRunner(file, scratch, read_only)
