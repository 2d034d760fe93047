"""Runs a program and measures its time, processor time, memory and output."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from threading import Event, Thread
from typing import Any, Final

_LOOK_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class ProcessResult:
    """The result of a run. ``cpu_s`` includes child processes, ``peak_mb`` does not."""

    seconds: float
    cpu_s: float
    peak_mb: float
    out: str


def run(
    command: Sequence[str],
    *,
    environment: Mapping[str, str] | None = None,
    on_line: Callable[[str], None] = lambda _: None,
    popen: Mapping[str, Any] | None = None,
) -> ProcessResult:
    """Run a program. ``on_line``: called with each line of its output. Raises RuntimeError if the program fails."""
    output: list[str] = []
    with tempfile.TemporaryFile() as errors:
        began = time.monotonic()
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            cwd="/",
            env={**os.environ, **(environment or {})},
            **(popen or {}),
        )
        assert process.stdout is not None
        peak = _Peak(process.pid)
        peak.start()
        for line in process.stdout:
            output.append(line)
            on_line(line)
        _, status, used = os.wait4(process.pid, 0)
        peak.over.set()
        seconds = time.monotonic() - began
        process.returncode = os.waitstatus_to_exitcode(status)
        process.stdout.close()
        if process.returncode:
            errors.seek(0)
            stderr = errors.read().decode(errors="replace")
            text = "".join(output)[-2000:] + stderr[-2000:]
            raise RuntimeError(f"{command[0]} ended with {process.returncode}: {text}")
    return ProcessResult(seconds, used.ru_utime + used.ru_stime, peak.mb, "".join(output))


class _Peak(Thread):
    """Polls a process's peak memory (VmHWM). ru_maxrss is not used, because it includes the time before exec."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self._pid = pid
        self.over = Event()
        self.mb = 0.0

    def run(self) -> None:
        while not self.over.wait(_LOOK_S):
            with contextlib.suppress(OSError, StopIteration):
                self.mb = max(self.mb, peak_mb(self._pid))


def peak_mb(pid: int) -> float:
    """The peak memory of a running process."""
    line = next(each for each in Path(f"/proc/{pid}/status").read_text().splitlines() if each.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024 / 1e6
