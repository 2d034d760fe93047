"""Reads a data folder's control file, with ``pg_controldata``, because its layout differs between versions.

This works whether or not the server runs, and needs no password. `read_limits` reads the file directly: that part of it
is the same in PostgreSQL 15 to 18.
"""

from __future__ import annotations

import asyncio
import struct
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import Binaries

# A hot standby refuses to start, or stops replaying, if one of these settings is lower than the primary's.
# They are in the order of the control file.
LIMITS: Final = (
    "max_connections",
    "max_worker_processes",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
)
_LIMITS_OFFSET: Final = 180
_LIMITS: Final = struct.Struct("=5i")
_PG_CONTROLDATA_NAMES: Final = {
    "max_prepared_transactions": "max_prepared_xacts",
    "max_locks_per_transaction": "max_locks_per_xact",
}
_SHUT_DOWN: Final = "shut down"


@dataclass(frozen=True, slots=True)
class Control:
    """``limits``: the primary's settings when it wrote the newest WAL that this folder has replayed."""

    system_identifier: int
    state: str
    timeline: int  # of the last checkpoint
    checkpoint: Lsn
    segment_size: int
    limits: Mapping[str, str]

    @property
    def shut_down(self) -> bool:
        """Whether a primary was shut down cleanly: its last record is the shutdown checkpoint."""
        return self.state == _SHUT_DOWN


def parse_control(text: str) -> Control:
    """Parse the output of ``pg_controldata`` (LC_ALL=C). Raises Damaged."""
    lines = dict(line.partition(":")[::2] for line in text.splitlines())
    output = {name.strip(): value.strip() for name, value in lines.items()}
    try:
        return Control(
            system_identifier=int(output["Database system identifier"]),
            state=output["Database cluster state"],
            timeline=int(output["Latest checkpoint's TimeLineID"]),
            checkpoint=Lsn.parse(output["Latest checkpoint location"]),
            segment_size=int(output["Bytes per WAL segment"]),
            limits={name: output[f"{_PG_CONTROLDATA_NAMES.get(name, name)} setting"] for name in LIMITS},
        )
    except (KeyError, ValueError) as error:
        raise Damaged(f"the output of pg_controldata is incomplete or invalid: {error}") from None


def read_limits(data_dir: Path) -> dict[str, str]:
    """Read `Control.limits` from the file itself (catalog/pg_control.h). Raises Damaged."""
    try:
        with (data_dir / "global" / "pg_control").open("rb") as file:
            file.seek(_LIMITS_OFFSET)
            return dict(zip(LIMITS, map(str, _LIMITS.unpack(file.read(_LIMITS.size))), strict=True))
    except (OSError, struct.error):
        raise Damaged(f"{data_dir} has no valid control file", hint="is it a PostgreSQL data folder?") from None


async def read_control(binaries: Binaries, data_dir: Path) -> Control:
    """Run ``pg_controldata``. Raises Damaged for a folder without a valid control file."""

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [binaries.program("pg_controldata"), "-D", data_dir],
            env={"LC_ALL": "C"},
            capture_output=True,
            text=True,
            check=False,
            cwd="/",
        )

    result = await asyncio.to_thread(run)
    if result.returncode or "WARNING: Calculated CRC checksum does not match" in result.stdout:
        output = (result.stderr or result.stdout).strip().splitlines()[:1]
        raise Damaged(
            f"{data_dir} has no valid control file: {''.join(output)}", hint="is it a PostgreSQL data folder?"
        )
    return parse_control(result.stdout)


def system_identifier_of(data_dir: Path) -> int | None:
    """The first field of the control file, which needs no programs of its version. None: it cannot be read."""
    try:
        return int(struct.unpack_from("=Q", (data_dir / "global" / "pg_control").read_bytes())[0])
    except (OSError, struct.error):
        return None
