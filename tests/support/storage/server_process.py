"""Runs the real storage server in a separate process. Executed as a script, this file is that process."""

from __future__ import annotations

import json
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.forked import Forked
from tests.support.waiting import HANG_S, Polls, TimedOut

KEY, SECRET = "AKIDTESTSERVER", "a-secret-of-the-test-server"
BUCKET = "crm-dr"


class StorageProcess:
    """A storage server on a free port. `kill` sends SIGKILL; `start` restarts it on its folder, on another port."""

    def __init__(self, data_dir: Path, **options: Any) -> None:
        self.data_dir = data_dir
        self.options = options
        self.process = None
        self.port = 0

    def start(self, *, bucket: str = BUCKET) -> StorageProcess:
        options = dict(self.options)
        script = options.pop("script", __file__)
        spec = json.dumps({"data_dir": str(self.data_dir), "bucket": bucket} | options)
        self._output_dir = Path(tempfile.mkdtemp(prefix="tf-storage-"))
        self.process = Forked(
            [script, spec],
            stdout=self._output_dir / "stdout",
            stderr=self._output_dir / "stderr",
            environment={"THREEFOLD_STORAGE_ACCESS_KEY_ID": KEY, "THREEFOLD_STORAGE_SECRET_ACCESS_KEY": SECRET},
        )
        for _ in Polls("start of the storage server", raises=TimedOut, every=0.01):
            if (port := self._read("stdout")).endswith("\n"):
                break
            assert self.process.poll() is None, self.errors
        self.port = int(port)
        return self

    def _read(self, name: str) -> str:
        path = self._output_dir / name
        return path.read_text(errors="replace") if path.exists() else ""

    @property
    def errors(self) -> str:
        """The content of its stderr."""
        return self._read("stderr")

    @property
    def endpoint(self) -> str:
        return f"{'https' if 'tls_cert' in self.options else 'http'}://127.0.0.1:{self.port}"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(HANG_S)

    def stop(self) -> tuple[int, str]:
        """Send SIGTERM; return the exit code and the content of stderr."""
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(HANG_S), self.errors


Launch = Callable[..., StorageProcess]


def main() -> None:
    from threefold.kernel.errors import ThreefoldError
    from threefold.storage.server.engine import EngineOptions
    from threefold.storage.server.s3_api import AppOptions
    from threefold.storage.server.server_process import ServeConfig, create_bucket, serve

    spec = json.loads(sys.argv[1])
    data_dir = Path(spec.pop("data_dir"))
    bucket = spec.pop("bucket")
    files = {name: Path(spec.pop(name)) for name in ("tls_cert", "tls_key", "credentials_file") if name in spec}
    app = AppOptions(**{name: spec.pop(name) for name in ("object_bytes_max", "memory_bytes_max") if name in spec})
    engine = EngineOptions(**({"journal_file_bytes": 1 << 20, "inline_bytes_max": 64 << 10} | spec))
    try:
        if bucket:
            create_bucket(data_dir, bucket, options=engine)
        config = ServeConfig(data_dir, port=0, engine=engine, app=app, **files)
        serve(config, on_ready=lambda _host, port: print(port, flush=True))
    except ThreefoldError as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
