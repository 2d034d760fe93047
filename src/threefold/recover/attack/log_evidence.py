"""Describes what the log shows about saves and about damage to rows. features/undo/log/stored_evidence.py reads it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum


class Harm(StrEnum):
    """What a mass change did to the rows, judged by the content of the log."""

    RANDOM = "random"  # the new values look like ciphertext: random bytes, or their hex or base64
    DESTROYED = "destroyed"  # a database or a table with rows was dropped or truncated, or most rows were deleted
    EDITED = "edited"  # any other mass change, such as a migration or a clean-up


@dataclass(frozen=True, slots=True)
class RowDamage:
    """One mass change: a transaction, or a run of small ones.

    ``at`` is the exact time of its first commit, so a recovery to one microsecond earlier leaves it out. For
    DROP DATABASE, the database is whole before ``at``. ``text`` names tables and never values, as in
    "public.customers: 2,000 updated".
    """

    at: datetime
    harm: Harm
    text: str


@dataclass(frozen=True, slots=True)
class LogEvidence:
    """The saves and the mass changes of the log, from ``since`` to its end.

    ``saves`` holds the sorted commit times, in microseconds since 1970, of the transactions that changed users' rows.
    Those of Threefold and of autovacuum are left out. ``changes`` is ordered from the oldest to the newest.
    """

    since: datetime
    saves: Sequence[int]
    changes: Sequence[RowDamage]
