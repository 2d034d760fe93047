"""Runs the real server in a process, with small journal files and recorded disk changes (power_failure.py).

This module is also the script of that process.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any

from tests.support import ROOT, forked
from tests.support.waiting import HANG_S
from tests.system.torture.power_failure import KillPoint

KEY, SECRET = "AKIDTORTURE", "a-secret-of-the-torture-server"
JOURNAL_FILE_BYTES = 4096 + 12_000
INLINE_BYTES_MAX = 1500
TICK_S = 0.02  # instead of a second, so that kills often hit a compaction


class Process:
    """The server's process. ``records_dir``: the folder for the recorded disk changes and for stderr."""

    def __init__(self, data_dir: Path, records_dir: Path, variant: str = "") -> None:
        self.data_dir, self.records_dir, self._variant = data_dir, records_dir, variant
        records_dir.mkdir(parents=True, exist_ok=True)
        self._process: subprocess.Popen[bytes] | None = None
        self._stderr: IO[bytes] | None = None
        self._signalled = False
        self.port = 0

    def start(self, kill_point: KillPoint | None) -> bool:
        """Starts the server. Returns False if it was killed during the start."""
        spec = {"data_dir": str(self.data_dir), "records_dir": str(self.records_dir), "variant": self._variant}
        spec |= {"kill_point": asdict(kill_point)} if kill_point else {}
        self._stderr = (self.records_dir / "stderr").open("wb")
        self._signalled = False
        self._process = forked.Popen(
            [sys.executable, "-m", "tests.system.torture.server", json.dumps(spec)],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            env=os.environ | {"THREEFOLD_STORAGE_ACCESS_KEY_ID": KEY, "THREEFOLD_STORAGE_SECRET_ACCESS_KEY": SECRET},
        )
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        self.port = int(line or 0)
        return bool(line)

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def kill(self) -> None:
        if self.runs:
            assert self._process is not None
            self._signalled = True
            self._process.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        if self.runs:
            assert self._process is not None
            self._process.send_signal(signal.SIGTERM)

    def ending(self, code: int) -> str:
        """Returns how the process ended, for the statistics."""
        return "by SIGTERM" if code == 0 else "by kill -9" if self._signalled else "at a system call"

    def ended(self) -> tuple[int, str]:
        """Waits for the end. Returns the exit code and the output on stderr."""
        assert self._process is not None
        assert self._process.stdout is not None
        code = self._process.wait(HANG_S)
        self._process.stdout.close()
        if self._stderr is not None:
            self._stderr.close()
        return code, (self.records_dir / "stderr").read_text(errors="replace")


def main() -> None:
    from tests.system.torture.power_failure import DiskRecorder
    from tests.system.torture.variants import VARIANTS
    from threefold.kernel.errors import ThreefoldError
    from threefold.storage.server import engine
    from threefold.storage.server.engine import EngineOptions
    from threefold.storage.server.server_process import ServeConfig, serve

    spec: dict[str, Any] = json.loads(sys.argv[1])
    engine._TICK_S = TICK_S
    data_dir = Path(spec["data_dir"])
    DiskRecorder(
        data_dir, Path(spec["records_dir"]), KillPoint(**spec["kill_point"]) if "kill_point" in spec else None
    ).install()
    if spec["variant"]:
        VARIANTS[spec["variant"]]()
    options = EngineOptions(JOURNAL_FILE_BYTES, INLINE_BYTES_MAX, min_free_bytes=0)
    try:
        serve(ServeConfig(data_dir, port=0, engine=options), on_ready=lambda _, port: print(port, flush=True))
    except ThreefoldError as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
