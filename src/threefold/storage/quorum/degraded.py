"""Declarations of reduced durability: from an LSN on, confirmed changes may exist on a single disk only. Pure.

    degraded/{epoch:08x}/{lsn:016x}     the spool; written before any WAL beyond that LSN is confirmed to the primary
    degraded/guard/{system:016x}-{timeline:08x}-{lsn:016x}-{id}
                                        a period in which the guard confirmed commits; written when a store answers
    degraded/limit/{id}                 the wait has a limit, so a period may exist that no store knows of yet
    {any of these}.drained              its end: the log has all WAL up to ``end`` again, or the limit is withdrawn

Each is created once on every store that answers, encrypted, with its object key as associated data. A reader of the log
reports a declaration that it finds on any store. While no store answers, the declaration is only in the spool
(protect/leader/spool_manager.py) or in the guard's folder; it is the first object written when a store is back.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.notes import Doubt
from threefold.kernel.parsing.json_records import Mandatory, NotStored, from_json, refuse_later_fields
from threefold.storage.quorum.period_keys import PERIODS, place_of

DEGRADED: Final = "degraded"
LIMITS: Final = f"{DEGRADED}/limit/"
DRAINED: Final = ".drained"
_FORMAT: Final = DocumentFormat(DEGRADED)


@dataclass(frozen=True, slots=True)
class Declaration:
    """A record that changes confirmed from the LSN ``start`` on may be missing from the log, or of the end of that.

    ``end`` is None until all WAL is in the log again. In the record that ends a guard's period, ``at`` is the time of
    that end.
    """

    epoch: int
    timeline: int
    start: Lsn
    at: str  # wall-clock time, for messages
    host: str
    switch: int  # the number of the newest switch when the DRaaS server became the leader
    end: Mandatory[Lsn | None] = None
    name: NotStored[str] = ""  # the key of a period or a limit; earlier releases accept no further field

    @property
    def key(self) -> str:
        """Return the object key of the declaration, with the suffix `DRAINED` if this record is its end."""
        declared = self.name or f"{DEGRADED}/{self.epoch:08x}/{self.start:016x}"
        return declared if self.end is None else declared + DRAINED

    @property
    def sentence(self) -> str:
        """Return the warning that tells the operator which changes may be missing, and why."""
        return self._doubt().since(self.start, datetime.fromisoformat(self.at))

    def _doubt(self) -> Doubt:
        """Word the warning for a guard's period, or for a spool."""
        if self.name.startswith(PERIODS):
            return Doubt(
                f"saves that returned since {self.moment} may be missing, or lack their files: the guard on "
                f"{self.host} let work go on unprotected from {self.start}, and the stores have not caught up"
            ).because(
                f"work on {self.host} went on unprotected since {self.moment}, and its rows can also lack their files"
            )
        return Doubt(
            f"changes from {self.start} on may be missing: fewer than two stores answered at {self.at}, and the "
            f"changes confirmed since then are on the disk of {self.host}"
        ).because(f"the stores were away at {self.moment}, so later saves are on the disk of {self.host}")

    @property
    def moment(self) -> str:
        """Return the time of the declaration as messages show it, such as "2025-03-01 14:05:09 UTC"."""
        return f"{datetime.fromisoformat(self.at):%Y-%m-%d %H:%M:%S} UTC"


def encode(declaration: Declaration, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the encrypted object for a declaration, which is valid only under the declaration's key."""
    return _FORMAT.seal(declaration, declaration.key, keyring, nonce)


def decode(body: bytes, key: str, keyring: Keyring) -> Declaration:
    """Decrypt the object ``key``, and return the declaration in it. Raises Damaged."""
    name = key.removesuffix(DRAINED) if key.startswith((PERIODS, LIMITS)) else ""
    return _FORMAT.open(body, key, keyring, lambda record: _declaration_from(record, name))


def _declaration_from(record: dict[str, Any], name: str) -> Declaration:
    """Build a declaration from its stored fields. ``name`` is the key of a period or a limit, and empty for a spool."""
    refuse_later_fields(Declaration, record)
    return from_json(Declaration, record, name=name)


def concerns(key: str, system: int, timeline: int) -> bool:
    """Decide whether the declaration ``key`` can mean that changes are missing at the end of a log.

    The log ends on ``timeline`` of the database system ``system``. A spool's declaration always can, and a limit never.
    A guard's period can, unless it belongs to another system or the log has moved on to a later timeline.
    """
    place = place_of(key)
    return not key.startswith(LIMITS) and (place is None or (place.system == system and place.timeline >= timeline))


def epoch_of(key: str) -> int:
    """Return the epoch that the key of a spool's declaration names, or 0 for any other key."""
    try:
        return int(key.split("/")[1], 16)
    except (IndexError, ValueError):
        return 0


def active_declarations(keys: Iterable[str]) -> list[str]:
    """Return, of the keys that the stores list, the declarations that are in force: those without an end record."""
    listed = set(keys)
    return sorted(key for key in listed if not key.endswith(DRAINED) and key + DRAINED not in listed)
