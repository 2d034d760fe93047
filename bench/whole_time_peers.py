"""The way back with pgBackRest and restic, for bench/whole_time.py.

Both restore at the same time. pgBackRest's replay has the settings that Threefold chooses, as in bench/replay.py, and
restic has as many connections as Threefold. The time ends when PostgreSQL has archived its first new segment.

At that moment the peers protect less than Threefold. A commit returns before its segment is archived, and a new file
waits for the next run of restic. Each has one copy, in one store.
"""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench import pgbackrest
from bench.child import run
from bench.files_copy import RESTORE_OPTIONS, restic_environment, restic_program
from bench.rig import Rig
from threefold.postgres.server.process import Server
from threefold.recover.replay.private_replay import replay_settings, sync_data_folder

_MAX_WAIT_S: Final = 3600.0
_WITHOUT_THREEFOLD: Final = {"synchronous_standby_names": ""}


@dataclass(frozen=True, slots=True)
class WayBack:
    """The seconds from an empty machine until the log is replayed, all data is back, and the protection runs."""

    replayed_s: float
    restored_s: float
    protected_s: float


class Peers:
    """Both tools, with their repositories on the rig's first store at ``address``. Raises NotFound without them."""

    def __init__(self, rig: Rig, address: str, files: Path) -> None:
        assert rig.tls is not None
        self._rig, self._files, self._restic_program = rig, files, restic_program()
        self._repository = pgbackrest.Repository(rig, pgbackrest.find(), encrypted=True, host=address)
        self._repository.end()
        variables = restic_environment(rig)
        self._variables = variables | {
            "RESTIC_REPOSITORY": variables["RESTIC_REPOSITORY"].replace("http://127.0.0.1", f"https://{address}"),
            "RESTIC_CACERT": str(rig.tls.authority),
        }

    def described(self) -> str:
        """Name the versions and the settings."""
        restic = " ".join(self._restic("version").split()[:2])
        return f"{self._repository.described()}, tuned replay; {restic} ({' '.join(RESTORE_OPTIONS)})"

    def back_up_database(self) -> None:
        """Begin to archive the WAL, and take a full backup."""
        self._repository.begin()
        self._repository.backup()

    def back_up_the_rest(self) -> None:
        """Store the files and the last WAL, so that the peers lose nothing either."""
        self._restic("init")
        self._restic("backup", "--quiet", "--no-cache", str(self._files))  # a new machine has no cache
        self._archive_segment()

    def recover(self) -> WayBack:
        """Restore the database and the files to their old places, and archive again."""
        rig, began = self._rig, time.monotonic()
        with ThreadPoolExecutor(1) as thread:
            target = (f"latest:{self._files}", "--target", str(self._files))
            files = thread.submit(self._restic, "restore", *target, "--quiet", *RESTORE_OPTIONS)
            self._repository.restore(rig.home.primary)
            data_bytes = sum(each.stat().st_size for each in rig.home.primary.glob("base/*/*"))
            replaying = self._start(replay_settings(data_bytes, {}, restartpoints=False) | {"archive_mode": "off"})
            replayed_s = time.monotonic() - began
            asyncio.run(replaying.stop("fast", timeout=_MAX_WAIT_S))
            sync_data_folder(rig.home.primary)
            self._start({})
            files.result()
        os.sync()
        restored_s = time.monotonic() - began
        self._archive_segment()
        return WayBack(replayed_s, restored_s, time.monotonic() - began)

    def _start(self, settings: dict[str, str]) -> Server:
        """Start PostgreSQL on the primary's folder, and wait until it accepts writes."""
        rig = self._rig
        settings = rig.server.settings | _WITHOUT_THREEFOLD | settings
        place = rig.home.primary, rig.home.primary_port
        server = Server(rig.binaries, *place, socket_dir=rig.server.socket_dir, settings=settings)
        asyncio.run(server.start(wait=False))
        rig.until(lambda: server.ready() and server.in_production(), "the replay", _MAX_WAIT_S)
        return server

    def _archive_segment(self) -> None:
        """Commit, end the segment, and wait until the repository has it."""
        self._rig.sql("SELECT pg_logical_emit_message(true, 'bench', '')")
        ((last,),) = self._rig.sql("SELECT pg_walfile_name(pg_switch_wal())")
        archived = f"SELECT 1 FROM pg_stat_archiver WHERE last_archived_wal >= '{last}'"
        self._rig.until(lambda: bool(self._rig.sql(archived)), "the archive", _MAX_WAIT_S)

    def _restic(self, *arguments: str) -> str:
        return run([self._restic_program, *arguments], environment=self._variables).out
