"""The record of a recovery in the history file of the timeline that it begins. Pure.

`threefold recover` appends a comment with the moment that it has recovered. PostgreSQL copies the file into those of
later timelines, so the comment refers to the entry above it. A files agent on any host reads the file from the primary.
The leader stores it before the timeline's first WAL, so a later recovery has the record even if no agent has run.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Final

from threefold.kernel.parsing.json_records import load_record
from threefold.postgres.wal.timeline import parse_history
from threefold.storage.files.choice import Moment, RecoveryRecord, moment_json

_PREFIX: Final = "# threefold recover: point "
_RECORD_ALIGNMENT: Final = 8
_MIN_SEGMENT_BYTES: Final = 2**20


def recovery_mark(server: str, moment: Moment, made_at: datetime, *, confirmed_early: bool = False) -> str:
    """Return the line that records a recovery, with the fields of `RecoveryRecord`.

    It leaves out the moment's own history, because PostgreSQL reads lines of at most 1,023 bytes.
    """
    point = moment_json(replace(moment, forks=(), recoveries=()))
    record = {"server": server, "made_at": made_at.isoformat(), "moment": point, "confirmed_early": confirmed_early}
    return f"{_PREFIX}{json.dumps(record)}\n"


def recoveries_in(timeline: int, history_file: bytes | None) -> tuple[RecoveryRecord, ...]:
    """Return the recoveries that the history file of a timeline records, oldest first. Raises Damaged.

    A record is left out if it is incomplete, or if the server has replayed more than that recovery gave it.
    """
    switches = parse_history(timeline, history_file).switches
    timelines = [*(each.timeline for each in switches), timeline]
    found: dict[int, RecoveryRecord] = {}
    entries = 0
    for line in map(str.strip, (history_file or b"").decode(errors="replace").splitlines()):
        if line and not line.startswith("#"):
            entries += 1
        elif entries and line.startswith(_PREFIX):
            with suppress(ValueError, KeyError, TypeError):
                recovery = load_record(RecoveryRecord, line.removeprefix(_PREFIX), timeline=timelines[entries])
                if _is_end_of_replay(switches[entries - 1].at, recovery.moment):
                    found[entries] = recovery
    return tuple(found.values())


def _is_end_of_replay(fork: int, moment: Moment) -> bool:
    """Decide whether a replay up to the moment can have ended at ``fork``. A switch record ends with its segment."""
    return fork < moment.end + _RECORD_ALIGNMENT or fork % _MIN_SEGMENT_BYTES == 0
