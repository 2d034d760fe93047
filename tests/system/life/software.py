"""Provides what all lives of a run share: the builds of Threefold, PostgreSQL, an empty database and other locales."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.project.invariants.deliberate_faults import Fault
from tests.support import ROOT
from tests.support.key_derivation import RUN_FOLDER
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, binaries, folder
from tests.support.postgres.other_locale import locale_folder
from tests.support.sites.upgrading import earlier_build
from tests.system.life.steps import Step
from threefold.postgres.binaries import account

RELEASED = "7689363a"
SLOT_LIMIT_MB = 32
_SETTINGS = f"""
listen_addresses = '*'
unix_socket_directories = '/run/postgresql'
dynamic_shared_memory_type = sysv
shared_buffers = 4MB
max_connections = 40
autovacuum = off
checkpoint_timeout = 1h
max_slot_wal_keep_size = {SLOT_LIMIT_MB}MB
io_method = sync
"""
# Each snapshot and recovery handles all files, so the server keeps only what the application needs.
_SHRINK = """
ALTER DATABASE template0 IS_TEMPLATE false
DROP DATABASE template0
DELETE FROM pg_description
DELETE FROM pg_statistic
DELETE FROM pg_collation WHERE oid > 10000
VACUUM FULL
CHECKPOINT
"""
_DROP_TEMPLATE = "ALTER DATABASE template1 IS_TEMPLATE false\nDROP DATABASE template1\n"


class Software:
    """``commit`` names the build under test; without it, that is the one in ``sources``."""

    def __init__(self, home: Path, servers: ExitStack, commit: str, sources: Path) -> None:
        self.home = home
        self.commit = commit
        self.account = account()
        self.postgres = binaries(18).bin_dir
        self._sources = sources
        self._servers = servers
        self._lock = threading.Lock()

    def other_locales(self) -> Path:
        with self._lock:
            return self.home / "locales" if (self.home / "locales").exists() else locale_folder(self.home)

    def empty_database(self, steps: list[Step]) -> Path:
        """Returns the cheapest data folder for a life. A locale and a template make each recovery slower."""
        locale = "C.utf8" if any(step.has("sorts") for step in steps) else "C"
        needs_template = any(step.verb in {"drill", "copy_database", "add_database", "move_by_dump"} for step in steps)
        data = self.home / f"data-{locale}-{needs_template}"
        with self._lock:
            if not data.exists():
                self._initdb(data, locale, _SHRINK if needs_template else _DROP_TEMPLATE + _SHRINK)
        return data

    def python(self, commit: str) -> Path:
        """Returns the program that runs the modules of a commit's build, and starts its fork server the first time."""
        launcher = self.home / f"python-{commit}"
        with self._lock:
            if not launcher.exists():
                self._serve(launcher, earlier_build(commit, self.home) if commit else self._sources)
        return launcher

    def _serve(self, launcher: Path, sources: Path) -> None:
        launcher.write_text(f"#!{sys.executable} -IS\n{Path(__file__).with_name('launcher.py').read_text()}")
        launcher.chmod(0o755)
        server = subprocess.Popen(
            [sys.executable, "-m", "tests.system.life.fork_server", launcher],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            env={"PATH": os.defpath, "LANG": "C.UTF-8", "PYTHONPATH": str(sources), RUN_FOLDER: str(self.home)},
        )
        self._servers.enter_context(server)
        assert server.stdout.readline() == b"ready\n", f"cannot import the build in {sources}"

    def _initdb(self, data: Path, locale: str, statements: str) -> None:
        data.mkdir()
        os.chown(data, self.account.uid, self.account.gid)
        (self.home / "password").write_text(PASSWORD)
        login = ["-U", SUPERUSER, f"--pwfile={self.home}/password", "-A", "scram-sha-256", "-c", "scram_iterations=1"]
        command = [
            self.postgres / "initdb",
            "-D",
            data,
            *login,
            f"--locale={locale}",
            "-EUTF8",
            "--wal-segsize=1",
            "--no-sync",
        ]
        subprocess.run(command, check=True, capture_output=True, cwd="/", **self.account.popen())
        alone = [
            self.postgres / "postgres",
            "--single",
            "-D",
            data,
            "-c",
            "max_wal_size=2MB",
            "-c",
            "min_wal_size=2MB",
            "postgres",
        ]
        subprocess.run(
            alone, input=statements.encode(), check=True, capture_output=True, cwd="/", **self.account.popen()
        )
        with (data / "postgresql.conf").open("a") as file:
            file.write(_SETTINGS)
        with (data / "pg_hba.conf").open("a") as file:
            file.write("host all,replication all 10.0.0.0/24 scram-sha-256\n")


@contextmanager
def installed(commit: str = "", fault: Fault | None = None) -> Iterator[Software]:
    """Provides the build of a commit, or else the working tree, with a deliberate ``fault`` if one is given."""
    with ExitStack() as stack:
        home = folder("tf-life-software-")
        stack.callback(shutil.rmtree, home)
        sources = ROOT / "src"
        if fault:
            sources = home / "faulty"
            fault.write_source(sources)
        yield Software(home, stack, commit, sources)
