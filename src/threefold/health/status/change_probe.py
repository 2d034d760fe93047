"""Notices with a few reads of one store that an answer which `RecentAnswers` keeps is outdated.

The stores take turns. What is written reaches at least two of them, so the first or the second probe after it sees it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field

from threefold.features.failover import agent_beacon
from threefold.features.failover.switching import steps
from threefold.protect.snapshot import damaged_pages
from threefold.storage.quorum import upgrade_notice
from threefold.storage.stores.store import ABSENT, ObjectStore, Unknown


@dataclass(slots=True)
class ChangeProbe:
    """The readers of the kept answers fill in what must stay true.

    ``switches``: their number in the journal. ``sites``: those without an agent. ``manifests``: one key for each store.
    """

    switches: int = 0
    sites: Sequence[str] = ()
    manifests: Mapping[str, str] = field(default_factory=dict)
    _turn: int = 0

    async def look(self, stores: Mapping[str, ObjectStore]) -> Hashable:
        """A value that equals the previous one only if nothing has changed."""
        self._turn += 1
        name = list(stores)[self._turn % len(stores)]
        absent = [steps.key_of(self.switches + 1, 0), *map(agent_beacon.key_of, self.sites)]
        present = [self.manifests[name]] if name in self.manifests else []
        beacons = [stores[name].read(key) for key in (damaged_pages.KEY, upgrade_notice.KEY)]
        answers = await asyncio.gather(*beacons, *(stores[name].read(key, length=1) for key in absent + present))
        exists = [each is not ABSENT for each in answers[len(beacons) :]]
        if any(isinstance(each, Unknown) for each in answers) or exists != [key in present for key in absent + present]:
            return object()
        return tuple(answers[: len(beacons)])
