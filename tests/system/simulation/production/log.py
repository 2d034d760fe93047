"""The quorum log, reduced to its guarantees: an epoch has one owner, and a fence ends all lower epochs."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from tests.system.simulation.production.machine import SYSTEM, Disk, Wal
from threefold.kernel.errors import Fenced
from threefold.protect.leader.production_gate import ComparedLog
from threefold.protect.production.origin import FIRST_SERVER
from threefold.protect.production.standing import LogHead


@dataclass(frozen=True)
class Found:
    """The newest part of the log. Two stores have ``wal``, and only one has the ``tail`` after it."""

    epoch: int = 1
    part: int = 0
    timeline: int = 1
    server: str = FIRST_SERVER
    wal: Wal = ()
    tail: Wal = ()

    @property
    def whole(self) -> Wal:
        return self.wal + self.tail

    def is_continued_by(self, disk: Disk) -> bool:
        descends = disk.timeline > self.timeline or (disk.timeline, disk.server) == (self.timeline, self.server)
        return descends and disk.wal[: len(self.whole)] == self.whole

    def compared_with(self, disk: Disk) -> ComparedLog:
        continued = self.is_continued_by(disk)
        head = LogHead(SYSTEM, self.part, self.timeline, self.epoch, len(self.wal), self.server, continued)
        return ComparedLog(head, len(self.whole), lacks=not continued)


class Log:
    """A log that has begun. Each method is one atomic step."""

    def __init__(self) -> None:
        self.newest = Found()
        self.highest_timeline = 1
        self._claimed = self._fenced_by = self.newest.epoch
        self._store_of_tail = ""

    def read(self, heard: Collection[str]) -> Found:
        """Return the log as these stores show it."""
        return self.newest if self._store_of_tail in heard else replace(self.newest, tail=())

    def claim(self) -> int:
        self._claimed += 1
        return self._claimed

    def fence(self, epoch: int, heard: Collection[str]) -> Found:
        """End the lower epochs. The tail is adopted if its store has answered, and otherwise sealed."""
        self.require_open(epoch)
        self._fenced_by = epoch
        self.newest = replace(self.newest, wal=self.read(heard).whole, tail=())
        return self.newest

    def start_settling(self, epoch: int) -> None:
        """Write the slot 0 of an epoch that stays on the log's timeline, and receives nothing."""
        self.require_open(epoch)
        self.newest = replace(self.newest, epoch=epoch)

    def start(self, epoch: int, disk: Disk) -> None:
        """Write the slot 0 of an epoch for this server, in a new part unless it continues the log."""
        self.require_open(epoch)
        if not self.newest.is_continued_by(disk):
            self.newest = replace(self.newest, part=self.newest.part + 1, wal=disk.wal)
        self.newest = replace(self.newest, epoch=epoch, timeline=disk.timeline, server=disk.server)
        self.highest_timeline = max(self.highest_timeline, disk.timeline)

    def send(self, epoch: int, wal: Wal, store: str) -> None:
        """Put the part of ``wal`` that the log lacks on one store."""
        self.require_open(epoch)
        self.newest = replace(self.newest, tail=wal[len(self.newest.wal) :])
        self._store_of_tail = store

    def settle(self, epoch: int) -> None:
        """Put the tail on a second store."""
        self.require_open(epoch)
        self.newest = replace(self.newest, wal=self.newest.whole, tail=())

    def is_open(self, epoch: int) -> bool:
        return epoch >= self._fenced_by

    def require_open(self, epoch: int) -> None:
        if not self.is_open(epoch):
            raise Fenced(f"epoch {epoch} is sealed")
