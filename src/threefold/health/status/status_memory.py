"""What a process keeps between two measurements of a system (collector.py), so that they need few requests.

It keeps its connections to the primary, the stores that are silent, and the answers that change rarely. `ChangeProbe`
notices that one of these answers is outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from threefold.health.facts.fact_cache import FactCache
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.protect.leader.primary_watch import PrimaryAnswer, PrimaryLink
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.sites import agent_beacon, switch_steps
from threefold.protect.snapshot import damaged_pages
from threefold.storage.quorum import upgrade_notice
from threefold.storage.quorum.constants import QUORUM, STORES
from threefold.storage.stores.store import ABSENT, ObjectStore, Unknown
from threefold.storage.stores.time_limits import line_timeout

GRACE_S: Final = 0.3  # for the other stores, once two have answered
_SILENT_FOR_S: Final = 5.0
LATE: Final = Unknown("")

_MAX_IDLE_S: Final = 4.0  # PostgreSQL waits 5 s for the sessions of a database that it is to copy, rename or drop


@dataclass(slots=True)
class ChangeProbe:
    """Notices with a few reads of one store that a kept answer is outdated.

    The stores take turns. What is written reaches at least two of them, so the first or the second probe after it sees
    it. The readers of the kept answers fill in what must stay true.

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
        absent = [switch_steps.key_of(self.switches + 1, 0), *map(agent_beacon.key_of, self.sites)]
        present = [self.manifests[name]] if name in self.manifests else []
        beacons = [stores[name].read(key) for key in (damaged_pages.KEY, upgrade_notice.KEY)]
        answers = await asyncio.gather(*beacons, *(stores[name].read(key, length=1) for key in absent + present))
        exists = [each is not ABSENT for each in answers[len(beacons) :]]
        if any(isinstance(each, Unknown) for each in answers) or exists != [key in present for key in absent + present]:
            return object()
        return tuple(answers[: len(beacons)])


class SilentStores:
    """The stores with a late read that is still unanswered, for `_SILENT_FOR_S` at most.

    ``places``: the server and bucket of each store, by name. ``reads``: the late reads by place, which the systems of
    a process can share.
    """

    def __init__(self, places: Mapping[str, str], reads: dict[str, asyncio.Task[object]]) -> None:
        self._places = places
        self._reads = reads

    def without(self, stores: Mapping[str, ObjectStore]) -> Mapping[str, ObjectStore]:
        """The stores that are not silent; all of them if these are too few, or while a store is being replaced."""
        others = {name: store for name, store in stores.items() if self._places[name] not in self._reads}
        return others if len(others) >= QUORUM and len(stores) <= STORES else stores

    def add(self, name: str, read: asyncio.Task[object]) -> None:
        place = self._places[name]
        if self._reads.setdefault(place, read) is not read:
            read.cancel()
            return
        read.add_done_callback(lambda _: self._reads.pop(place))
        read.get_loop().call_later(_SILENT_FOR_S, read.cancel)


async def prompt_answers(
    stores: Mapping[str, ObjectStore],
    ask: Callable[[ObjectStore], Coroutine[Any, Any, object]],
    clock: Clock,
    deadline: float,
    silent: SilentStores | None = None,
) -> dict[str, object]:
    """Each store's answer, or the reason why it is missing.

    After two answers, the other stores have only the grace period left. Both times grow with the line's delay.
    """
    asked = silent.without(stores) if silent else stores
    tasks: dict[str, asyncio.Task[object]] = {name: asyncio.create_task(ask(store)) for name, store in asked.items()}
    pending = set(tasks.values())
    with suppress(TimeoutError):
        async with line_timeout(max(deadline - clock.monotonic(), 0)):
            while pending and sum(map(_has_answer, tasks.values())) < QUORUM:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if pending:
                async with line_timeout(GRACE_S):
                    await asyncio.wait(pending)
    answers: dict[str, object] = dict.fromkeys(stores, LATE)
    for name, task in tasks.items():
        if task.done():
            answers[name] = task.result()
        elif silent:
            silent.add(name, task)
        else:
            task.cancel()
    return answers


def _has_answer(read: asyncio.Task[object]) -> bool:
    return read.done() and not isinstance(read.result(), Unknown)


class KeptLinks:
    """Connections to the primary. Each is closed when it is unused for `_MAX_IDLE_S`."""

    def __init__(self) -> None:
        self._idle: dict[str, tuple[PrimaryLink, asyncio.TimerHandle]] = {}  # by connection string

    async def ask(self, primary: PrimaryAddress, clock: Clock, within: float) -> PrimaryAnswer:
        """Query the primary's state like `PrimaryLink.ask`, over a connection that is kept for the next query."""
        until = clock.monotonic() + within
        answer = None
        if kept := self._idle.pop(primary.dsn, None):
            link, timer = kept
            timer.cancel()
            with suppress(ThreefoldError):  # the server may have restarted, and accept a new connection
                answer = await link.ask(within / 2)
        else:
            link = PrimaryLink(primary, clock, "threefold status")
        answer = answer or await link.ask(until - clock.monotonic())

        if primary.dsn in self._idle:  # another query has left its connection meanwhile
            link.close()
        else:
            self._idle[primary.dsn] = link, asyncio.get_running_loop().call_later(_MAX_IDLE_S, self.close)
        return answer

    def close(self) -> None:
        while self._idle:
            _, (link, timer) = self._idle.popitem()
            timer.cancel()
            link.close()


@dataclass(slots=True, kw_only=True)
class StatusMemory:
    """What repeated measurements of a system's status keep from one to the next.

    ``dsn`` is that of the active site at the last measurement. ``primaries`` gives for each DSN the address, and
    whether it has several hosts: parsing is a quarter of a measurement's work. ``probe`` is None if ``facts`` keeps
    nothing. ``is_permanent`` says that the measurements go on while nobody looks.
    """

    facts: FactCache
    silent: SilentStores | None = None
    links: KeptLinks | None = None
    probe: ChangeProbe | None = None
    is_permanent: bool = False
    dsn: str = field(default="", repr=False)
    primaries: dict[str, tuple[PrimaryAddress, bool]] = field(default_factory=dict, repr=False)
