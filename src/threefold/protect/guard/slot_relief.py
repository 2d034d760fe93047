"""Gives up the DRaaS server's replication slot before its WAL fills the primary's disk.

While the guard confirms commits, the slot keeps all their WAL. max_slot_wal_keep_size limits that, but only a superuser
can change it, and the free room shrinks over the years. Threefold's role may drop a slot, which has the same effect:
the next checkpoint frees the WAL, and a new part of the log begins when the stores are back.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import Report
from threefold.postgres.server.slot_limits import left_for_slot
from threefold.postgres.sql import read_only_session
from threefold.protect.guard.guard_session import GuardSession

_USUAL_BYTES: Final = 32 * 2**20  # the smallest max_wal_size; a slot that keeps less frees nothing
_MIN_PAUSE_S: Final = 0.5
_RETRY_S: Final = 2.0
_MAX_PAUSE_S: Final = 30.0
_MAX_WAL_BYTES_PER_S: Final = 200e6
_MAX_WAL: Final = "SELECT pg_size_bytes(current_setting('max_wal_size')) AS bytes"
_END_SENDER: Final = "SELECT pg_terminate_backend(active_pid, 300) FROM pg_replication_slots WHERE slot_name = %s"


async def relieve_disk(session: Callable[[], GuardSession | None], slot: str, clock: Clock, report: Report) -> None:
    """Follow the free room while the slot keeps unusually much WAL. Runs until cancelled.

    ``session`` returns the guard's session, whose last reading is used. The room is measured in another session, so
    that a slow answer never delays the guard.
    """
    while True:
        watched = session()
        pause_s = _MIN_PAUSE_S
        if watched is not None and watched.kept > _USUAL_BYTES:
            try:
                pause_s = await _look(watched.dsn, slot, watched.kept, report)
            except ThreefoldError as error:
                report("cannot keep the WAL from filling the primary's disk", level="warning", reason=error.message)
                pause_s = _RETRY_S
        await clock.sleep(min(max(pause_s, _MIN_PAUSE_S), _MAX_PAUSE_S))


async def _look(dsn: str, slot: str, kept: int, report: Report) -> float:
    """Drop the slot if its ``kept`` bytes are too many. Returns for how many seconds no further look is needed."""
    from threefold.postgres.server import wal_room  # noqa: PLC0415 - 2 MB that a calm guard does not need

    async with read_only_session(dsn, application_name="room for threefold") as sql:
        if (free := await wal_room.read_free_bytes(sql)) is None:
            return _MAX_PAUSE_S
        left = left_for_slot(kept, free, (await sql.rows(_MAX_WAL))[0]["bytes"])
        if left >= 0:
            return left / _MAX_WAL_BYTES_PER_S
        for _ in range(2):  # a WAL sender whose client does not read cannot send its error, and needs a second signal
            await sql.rows(_END_SENDER, slot)
        await sql.rows("SELECT pg_drop_replication_slot(%s)", slot)
    report("gave up the replication slot, because the primary's disk is nearly full", level="warning", free=free)
    return _RETRY_S
