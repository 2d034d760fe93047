"""Finds out whether two or three stores answer, but have lost the log. Nothing can fill them again.

An empty store looks like a new one. So the caller passes an epoch that it knows to have begun in these stores, from a
beacon or from this machine's memory (store_memory.py). This module only reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.output.remedy import ManualPage, Remedy
from threefold.kernel.output.words import together
from threefold.protect.reports.check_results import ERASED
from threefold.protect.reports.suspected_attack import FIRST_STEPS
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.receipts import exists
from threefold.storage.quorum.store_status import NEW_LOG_PAGE
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore, Page, Unmarked
from threefold.storage.vault.manifest import PREFIX as SNAPSHOTS

_REMEDY: Final = Remedy(
    "this does not heal by itself, and it can be an attack. Unless you know the cause, ",
    FIRST_STEPS,
    ". Without stores that keep deleted objects, begin a new log: ",
    ManualPage(NEW_LOG_PAGE),
)


class Content(Enum):
    """What one store has of a log that has begun."""

    LOG = auto()
    EMPTY = auto()  # it lacks the ``format`` object
    REMAINS = auto()  # likewise, but it has a snapshot, as after an attack on a store with retention locks
    UNMARKED = auto()  # an SFTP folder without its marker, which an unmounted disk explains too
    ONLY_NEW = auto()  # it has the ``format`` object, but no snapshot, and nothing from the epoch's start or before
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class Contents:
    """What each store has of the log, by its name."""

    stores: Mapping[str, Content]

    @property
    def erased(self) -> list[str]:
        """Return the stores that have lost the log. The leader refills one that still votes, if another has the log."""
        if self._having(Content.LOG):
            return self._having(Content.EMPTY, Content.REMAINS, Content.UNMARKED)
        return self._having(Content.EMPTY, Content.REMAINS, Content.UNMARKED, Content.ONLY_NEW)

    @property
    def has_only_remains(self) -> bool:
        """Return whether all stores answer and lack the log, and a recovery may still find something in them."""
        return bool(self._having(Content.REMAINS)) and self._having(Content.EMPTY, Content.REMAINS) == list(self.stores)

    def finding(self, before: Finding | None = None) -> Finding | None:
        """Return the finding that two or three stores were erased, or None if that was not seen.

        The result of the last look, ``before``, stays while the stores that do not answer could confirm it.
        """
        if len(self.erased) < QUORUM:
            return before if len(self.erased) + len(self._having(Content.UNKNOWN)) >= QUORUM else None
        cause = f"the stores {together(self.erased)} were erased"
        remedy = _REMEDY
        if unmarked := self._having(Content.UNMARKED):
            disks = f"the disk of {' or '.join(unmarked)} is not mounted"
            cause += ", or their disks are not mounted" if unmarked == self.erased else f", unless {disks}"
            remedy = Remedy(f"if only {disks}, mount it. Otherwise ", remedy)

        if left := self._having(Content.LOG):
            consequence = f"only the store {together(left)} is left"
        elif remains := self._having(Content.REMAINS):
            consequence = f"the log was damaged or deleted, but snapshots are left on {together(remains)}"
        elif silent := self._having(Content.UNKNOWN):
            consequence = f"{together(silent)} does not answer, so the database's server may have the only copy"
        else:
            consequence = f"the database's server {'may have' if unmarked else 'now has'} the only copy"
        found = Finding(ERASED, Severity.CRITICAL, cause, remedy, consequence, subject="stores", origin=Origin.STORES)
        return replace(found, at_once=not unmarked)

    def _having(self, *contents: Content) -> list[str]:
        return [name for name, content in self.stores.items() if content in contents]


async def read_contents(
    stores: Mapping[str, ObjectStore], epoch: int, within: float = TIMEOUT_S, *, silent: Collection[str] = ()
) -> Contents:
    """Ask each store what it has of the log, except for those that are known to be ``silent``.

    ``epoch`` is the newest one that is known to have begun. With 0, no request is sent.
    """
    asked = {name: store for name, store in stores.items() if epoch and name not in silent}
    found = await answers_before_deadline(asked, lambda store: _content(store, epoch), within)
    return Contents({name: found.get(name, Content.UNKNOWN) for name in stores})


async def _content(store: ObjectStore, epoch: int) -> Content:
    """Examine one store. A whole one needs two small reads."""
    first_key = object_keys.slot_key(epoch, 0)
    log_format, first = await asyncio.gather(store.read(object_keys.FORMAT), store.read(first_key, length=1))
    if isinstance(log_format, Unmarked):
        return Content.UNMARKED
    if log_format is ABSENT:
        left = await store.list(SNAPSHOTS, limit=1)
        return Content.REMAINS if isinstance(left, Page) and left.objects else Content.EMPTY
    if not exists(log_format):
        return Content.UNKNOWN
    if first is not ABSENT:
        return Content.LOG if exists(first) else Content.UNKNOWN

    # A store may have missed the start of the epoch, and a trim removes it three epochs later.
    snapshots, entries = await asyncio.gather(*(store.list(each, limit=1) for each in (SNAPSHOTS, object_keys.LOG)))
    if not (isinstance(snapshots, Page) and isinstance(entries, Page)):
        return Content.UNKNOWN
    has_earlier = any(each.key <= first_key for each in entries.objects)
    return Content.LOG if snapshots.objects or has_earlier else Content.ONLY_NEW
