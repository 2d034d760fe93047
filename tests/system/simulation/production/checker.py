"""Checks who may act as production, without the product's judgement.

A *title* is a reason to be production: being the first server, a recovery, or a person's choice. It is on the disk, so
clones and replicas share it. One title is in force, and a succession on two stores puts another one in force.

- **one history**: the stores confirm only for a server with the title in force, unless a promotion has deposed it.
- **unasked**: without a person, only a recovery succeeds production, and only if nothing was confirmed since it read.
- **replaced**: a guard that has read the stores after its server's replacement does not confirm. One store that
  has the succession is enough.
- **copy**: a server that knows that it is a copy begins no epoch, unless a person chooses it.
- **files**: a files agent begins to write only on the postmaster for which the beacon's epoch began.
- **stopped**: the guard of the server that the log follows stays ready to confirm.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter

from tests.system.simulation.production.log import Found
from tests.system.simulation.production.machine import Disk, Machine, Wal
from tests.system.simulation.production.stores import KEYRING
from threefold.protect.production.succession import SuccessionCause, succession_from
from threefold.storage.quorum.documents import open_document

FIRST_TITLE = "first server"


class Checker:
    """Collects the ``violations``. ``production`` is the machine of the newest succession or epoch."""

    def __init__(self, *, verbose: bool) -> None:
        self.acks = 0
        self.violations: list[str] = []
        self.causes: Counter[str] = Counter()
        self.title = FIRST_TITLE
        self.title_record = ("", b"")  # the key and the object of the succession that has put the title in force
        self.production: Machine | None = None
        self.confirmed: set[str] = set()
        self.postmasters: dict[int, str] = {}  # by the epochs that have begun for them
        self._verbose = verbose
        self._former_titles: set[str] = set()
        self._choices: list[str] = []
        self._known_to_recovery: dict[str, set[str]] = {}  # by its title
        self._attempts: dict[int, tuple[Machine, Disk, Wal]] = {}  # by epoch
        self._successor = ("", 0)  # the id and the timeline with which the title came into force
        self._timeline = 0  # the highest that has led under the title in force

    def note(self, event: str) -> None:
        if self._verbose:
            print(f"{asyncio.get_running_loop().time():7.2f} {event}")

    def require(self, holds: object, violation: str) -> None:
        if not holds:
            self.note(f"VIOLATION {violation}")
            self.violations.append(violation)

    def is_replaced(self, disk: Disk) -> bool:
        return not self._has_title(disk) and bool(disk.titles & self._former_titles)

    def is_chosen(self, disk: Disk) -> bool:
        return bool(self._open_choices(disk))

    def on_recovery(self, title: str, found: Found) -> None:
        self._known_to_recovery[title] = self.confirmed | set(found.whole)

    def on_choice(self, machine: Machine, mark: str) -> None:
        """Give a machine the title of a choice. Twins that are chosen before either takes over share it."""
        self._choices.append(f"{mark} of {machine.disk.server}")
        machine.change(titles=machine.disk.titles | {self._choices[-1]}, knows_it_is_a_copy=False)

    def on_admitted(self, machine: Machine, epoch: int, in_flight: Wal) -> None:
        """Note the owner of an epoch. It saw ``in_flight`` on one store, and cannot know whether that was confirmed."""
        self._attempts[epoch] = machine, machine.disk, in_flight

    def on_copy(self, machine: Machine) -> None:
        machine.change(knows_it_is_a_copy=not self.is_chosen(machine.disk))

    def on_record(self, key: str, body: bytes) -> None:
        """Check a succession that has just reached two stores, and put its title in force."""
        record = succession_from(json.loads(open_document(key, KEYRING, body)))
        machine, disk, in_flight = self._attempts[record.epoch]
        self.note(f"record {record.number}: {record.cause} by {machine} in epoch {record.epoch}")
        self.causes[record.cause] += 1
        if record.cause not in {SuccessionCause.RECOVERY, SuccessionCause.TAKE_OVER}:
            return
        choices = self._open_choices(disk)
        if not choices:
            self._check_unasked(machine, disk, in_flight)
        self._former_titles |= {self.title, *disk.titles}
        self.title = choices[-1] if record.cause == SuccessionCause.TAKE_OVER and choices else disk.server
        self.title_record = key, body
        self.production = machine
        self._successor = disk.server, disk.timeline
        self._timeline = 0
        if self.title in machine.disk.titles:
            machine.change(knows_it_is_a_copy=False)

    def on_start(self, machine: Machine, epoch: int) -> None:
        disk = machine.disk
        self.note(f"{machine} begins epoch {epoch} on timeline {disk.timeline}")
        self.require(not self._attempts[epoch][1].knows_it_is_a_copy, f"copy: {machine} begins epoch {epoch}")
        self.require(disk.timeline >= self._timeline, f"one history: the deposed {machine} begins epoch {epoch}")
        self._timeline = disk.timeline
        self.postmasters[epoch] = machine.started
        self.production = machine

    def on_confirmed(self, machine: Machine, wal: Wal) -> None:
        self.acks += 1
        self.confirmed.update(wal)
        self.require(self._has_title(machine.disk), f"one history: {machine} confirms without {self.title!r}")

    def _has_title(self, disk: Disk) -> bool:
        """A limit of the product: a twin on a higher timeline passes for a promoted replica of the chosen server."""
        server, timeline = self._successor
        return self.title in disk.titles or (disk.server == server and disk.timeline > timeline)

    def _open_choices(self, disk: Disk) -> list[str]:
        return [each for each in self._choices if each in disk.titles - self._former_titles]

    def _check_unasked(self, machine: Machine, disk: Disk, in_flight: Wal) -> None:
        known = self._known_to_recovery.get(disk.server)
        if known is None or disk.server in self._former_titles:
            self.require(False, f"unasked: {machine} takes over, and is neither chosen nor newly recovered")
        else:
            lost = sorted(self.confirmed.difference(known, in_flight))
            self.require(not lost, f"unasked: {machine} replaces a production that has confirmed {lost}")
