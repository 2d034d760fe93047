"""The notice of an upgrade of PostgreSQL, ``beacons/upgrade``. Only `threefold upgrade` writes it.

While it is in progress, agents neither order a switch nor start PostgreSQL. Its *successor* permits the leader to begin
a new part of the log for another database system.

The notice is written to two stores and read from two, so a reader finds the last completed write. Confirmed changes do
not depend on it (invariant 2): slot 0 states which system a part belongs to. A successor names the one part that it may
end, so an old copy of the notice permits nothing once that part has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.sealed_document import DocumentFormat, nonce_from
from threefold.quorum.majority import QUORUM
from threefold.stores.beacons import decode_copies, write_beacon
from threefold.stores.store import ObjectStore, Unknown

KEY: Final = "beacons/upgrade"
_FORMAT: Final = DocumentFormat("upgrade")
_TIMEOUT_S: Final = 5.0
_STORES_HINT: Final = "see `threefold store status`, then try again"


@dataclass(frozen=True, slots=True)
class Successor:
    """The database system that an operator accepted to follow the part ``after_part``, and why that part ends."""

    after_part: int
    system_identifier: int
    reason: str


@dataclass(frozen=True, slots=True)
class UpgradeNotice:
    """The default is the state of a system that was never upgraded. Times are ISO 8601."""

    number: int = 0  # grows with each write
    written: str = ""
    since: str = ""  # when the upgrade began; "": none is in progress
    to_major: int = 0  # 0: the major version stays
    databases: tuple[str, ...] = ()  # of the primary when the upgrade began
    successor: Successor | None = None  # the newest one; it stays after the upgrade has finished

    @property
    def in_progress(self) -> bool:
        return bool(self.since)

    @property
    def sentence(self) -> str:
        return f"an upgrade {f'to PostgreSQL {self.to_major}' if self.to_major else 'of PostgreSQL'} is in progress"

    def ends(self, part: int) -> bool:
        """Whether another database system was accepted after this part of the log."""
        return self.successor is not None and self.successor.after_part >= part


async def find_notice(
    stores: Mapping[str, ObjectStore], keyring: Keyring, within: float = _TIMEOUT_S
) -> tuple[UpgradeNotice, bool]:
    """The newest notice that was read, and whether that is certain. Returns as soon as two stores have answered."""
    tasks = {name: asyncio.create_task(store.read(KEY)) for name, store in stores.items()}
    pending = set(tasks.values())
    try:
        while True:
            done, pending = await asyncio.wait(pending, timeout=within, return_when=asyncio.FIRST_COMPLETED)
            answers = {name: task.result() for name, task in tasks.items() if task.done()}
            copies = decode_copies(answers, lambda body: _FORMAT.open(body, KEY, keyring, _notice_from))
            # Damaged copies do not count, unless no other answer can follow: the notice could never be replaced.
            complete = not (pending or copies.unknown_keys or any(isinstance(a, Unknown) for a in answers.values()))
            certain = complete or len(copies.by_store) + copies.absent >= QUORUM
            if certain or not done or not pending:
                return copies.newest(lambda each: (each.number, each.written)) or UpgradeNotice(), certain
    finally:
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


async def read_notice(stores: Mapping[str, ObjectStore], keyring: Keyring) -> UpgradeNotice:
    """Raises Unavailable."""
    notice, certain = await find_notice(stores, keyring)
    if not certain:
        raise Unavailable("too few stores answer to know whether PostgreSQL is being upgraded", hint=_STORES_HINT)
    return notice


async def write_notice(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, changed: UpgradeNotice
) -> UpgradeNotice:
    """Store a changed result of `read_notice`. Raises Unavailable: it is unknown then which notice readers find."""
    notice = replace(changed, number=changed.number + 1, written=clock.now().isoformat(timespec="milliseconds"))
    body = _FORMAT.seal(asdict(notice), KEY, keyring, nonce_from(clock.new_id()))
    answers = await write_beacon(stores, KEY, body, _TIMEOUT_S)
    if sum(answer is None for answer in answers.values()) < QUORUM:
        raise Unavailable("fewer than two stores accepted the notice of the upgrade", hint=_STORES_HINT)
    return notice


def _notice_from(record: Mapping[str, Any]) -> UpgradeNotice:
    found = record["successor"]
    successor = Successor(found["after_part"], found["system_identifier"], found["reason"]) if found else None
    return UpgradeNotice(
        record["number"], record["written"], record["since"], record["to_major"], tuple(record["databases"]), successor
    )
