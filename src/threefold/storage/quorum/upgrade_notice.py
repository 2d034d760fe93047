"""The notice of an upgrade of PostgreSQL, ``beacons/upgrade``. Only `threefold upgrade` changes it.

While it is in progress, agents neither order a switch nor start PostgreSQL. Its *successor* permits the leader to begin
a new part of the log for another database system.

The notice is written to two stores and read from two, so a reader finds the last completed write. Confirmed changes do
not depend on it (invariant 2): slot 0 states which system a part belongs to. A successor names the one part that it may
end, so an old copy of the notice permits nothing once that part has ended.

`copy_notice` keeps the newest notice on two stores when one of them is emptied or replaced. Stores have no conditional
overwrite, so it could replace a notice that a command writes after its read. Both therefore read again after they have
written, and the one that reads last restores the newer notice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import Damaged, TooFewStores, Unavailable, UnknownMasterKey
from threefold.kernel.parsing.json_records import Mandatory, reader_of
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.stores.beacons import Beacon, Certainty
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore, Unknown, Unreadable
from threefold.storage.stores.time_limits import line_timeout

KEY: Final = "beacons/upgrade"
_TIMEOUT_S: Final = 5.0
_MAX_COPY_ROUNDS: Final = 3
_STORES_HINT: Final = "see `threefold store status`, then try again"


@dataclass(frozen=True, slots=True)
class Successor:
    """The database system that an operator accepted to follow the part ``after_part``, and why that part ends."""

    after_part: int
    system_identifier: int
    reason: str


@dataclass(frozen=True, slots=True)
class UpgradeNotice:
    """The stored record of whether PostgreSQL is being upgraded, and of the database system that may follow.

    The default is the state of a system that was never upgraded. Times are ISO 8601.
    """

    number: Mandatory[int] = 0  # grows with each write
    written: Mandatory[str] = ""
    since: Mandatory[str] = ""  # when the upgrade began; "": none is in progress
    to_major: Mandatory[int] = 0  # 0: the major version stays
    databases: Mandatory[tuple[str, ...]] = ()  # of the primary when the upgrade began
    successor: Mandatory[Successor | None] = None  # the newest one; it stays after the upgrade has finished

    @property
    def in_progress(self) -> bool:
        """Return whether an upgrade of PostgreSQL has begun and is not over yet."""
        return bool(self.since)

    @property
    def sentence(self) -> str:
        """Return the words with which messages say that an upgrade is in progress."""
        return f"an upgrade {f'to PostgreSQL {self.to_major}' if self.to_major else 'of PostgreSQL'} is in progress"

    def accepts(self, system: int, *, after_part: int) -> bool:
        """Decide whether this database system was accepted to follow this part of the log."""
        successor = self.successor
        return successor is not None and (successor.after_part, successor.system_identifier) == (after_part, system)

    def ends(self, part: int) -> bool:
        """Decide whether another database system was accepted to follow this part of the log, or a later part."""
        return self.successor is not None and self.successor.after_part >= part


_order: Final = attrgetter("number", "written")
_BEACON: Final[Beacon[UpgradeNotice]] = Beacon(
    KEY,
    DocumentFormat("upgrade"),
    reader_of(UpgradeNotice),
    order=_order,
    certainty=Certainty.INTACT_OR_DAMAGED,
    timeout_s=_TIMEOUT_S,
)


async def find_notice(
    stores: Mapping[str, ObjectStore], keyring: Keyring, within: float = _TIMEOUT_S
) -> tuple[UpgradeNotice, bool]:
    """Read the upgrade notice, and return the newest copy that was found and whether it is certainly the newest.

    Returns as soon as two stores have answered, or when no further answer arrives for ``within`` seconds. If no copy
    was found, the notice is that of a system that was never upgraded.
    """
    tasks = {name: asyncio.create_task(store.read(KEY)) for name, store in stores.items()}
    pending = set(tasks.values())
    try:
        while True:
            done: set[asyncio.Task[Any]] = set()
            with suppress(TimeoutError):
                async with line_timeout(within):
                    done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            answers = {name: task.result() for name, task in tasks.items() if task.done()}
            copies = _BEACON.copies_in(answers, keyring, len(stores))
            if copies.is_known or not done or not pending:
                return copies.newest or UpgradeNotice(), copies.is_known
    finally:
        await cancel_and_wait(*pending)


async def read_notice(stores: Mapping[str, ObjectStore], keyring: Keyring) -> UpgradeNotice:
    """Return the current upgrade notice. Raises Unavailable if too few stores answer to be certain of it."""
    notice, certain = await find_notice(stores, keyring)
    if not certain:
        raise TooFewStores("too few stores answer to know whether PostgreSQL is being upgraded", hint=_STORES_HINT)
    return notice


async def write_notice(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, changed: UpgradeNotice
) -> tuple[UpgradeNotice, list[str]]:
    """Store ``changed``, a modified result of `read_notice`, as the next upgrade notice.

    Returns the stored notice, and the names of the stores that missed it. Raises Unavailable if fewer than two stores
    accept it: it is unknown then which notice readers find.
    """
    notice = replace(changed, number=changed.number + 1, written=clock.now().isoformat(timespec="milliseconds"))
    answers = await _BEACON.write(stores, notice, keyring, clock)
    accepted = {name: stores[name] for name, answer in answers.items() if answer is None}
    if len(accepted) < QUORUM:
        raise Unavailable("fewer than two stores accepted the notice of the upgrade", hint=_STORES_HINT)
    await copy_notice(accepted, accepted, keyring)
    return notice, [name for name in stores if name not in accepted]


async def copy_notice(stores: Mapping[str, ObjectStore], targets: Collection[str], keyring: Keyring) -> bool:
    """Bring the newest notice of ``stores`` to those of ``targets`` that have an older one, a damaged one or none.

    Returns whether all stores answered, and no target is left behind.
    """
    for _ in range(_MAX_COPY_ROUNDS):
        answers = await answers_before_deadline(stores, lambda store: store.read(KEY), _TIMEOUT_S)
        known = {name: a for name, a in answers.items() if isinstance(a, Unreadable) or not isinstance(a, Unknown)}
        copies = _BEACON.copies_in(known, keyring).by_store
        newest = max(copies, key=lambda name: _order(copies[name]), default="")
        body = known.get(newest)
        if not isinstance(body, bytes):
            return len(known) == len(stores)
        behind = [name for name in targets if name in known and _is_behind(known[name], copies[newest], keyring)]
        if not behind:
            return len(known) == len(stores)
        for name in behind:  # the next round shows the result
            await (stores[name].create if known[name] is ABSENT else stores[name].write)(KEY, body)
    return False


def _is_behind(answer: object, newest: UpgradeNotice, keyring: Keyring) -> bool:
    """Decide whether a store needs the ``newest`` notice: its ``answer`` shows an older one, a damaged one or none."""
    try:
        return not isinstance(answer, bytes) or _order(_BEACON.decode(answer, keyring)) < _order(newest)
    except UnknownMasterKey:
        return False  # it may be newer
    except Damaged:
        return True
