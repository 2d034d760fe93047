"""The journal of switches on stores that fail, hang or lose responses: readers agree, and unknown states are errors."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from tests.support.sites.recovery import CLOCK, KEYRING
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import forever
from threefold.kernel.errors import Refused, Unavailable
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches
from threefold.storage.quorum.object_keys import FORMAT, epoch_key
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import CreateResult, Gone, Unknown

NAMES = ("S1", "S2", "S3")
STEPS = (StepKind.FENCED, StepKind.PROMOTING, StepKind.SERVING, StepKind.PROTECTED)


class FaultyStore(MemoryStore):
    """A store behind a faulty connection. Several journals may use the same disk, each over a connection of its own."""

    def __init__(self, name: str, disk: dict[str, bytes], chance: random.Random) -> None:
        super().__init__(name)
        self.objects = disk
        self.chance = chance
        self.down = False
        self.hangs = False
        self.drops_creates = False
        self.lossy = 0.0

    async def _fails(self) -> bool:
        await asyncio.sleep(0)
        if self.hangs:
            await forever()
        return self.down or self.chance.random() < self.lossy

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        if self.drops_creates or (await self._fails() and (self.down or self.chance.random() < 0.5)):
            return Unknown("lost on the way")
        answer = await super().create(key, body)
        return Unknown("the reply was lost") if await self._fails() else answer

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("lost") if await self._fails() else await super().read(key, start=start, length=length)


class Env:
    def __init__(self, seed: int = 0) -> None:
        self.chance = random.Random(seed)
        self.disks: dict[str, dict[str, bytes]] = {
            name: {FORMAT: Format(1, KEYRING.key_id, name).encode(), epoch_key(1): b""} for name in NAMES
        }
        self.connections: list[FaultyStore] = []

    def journal(self, by: str = "another process", timeout: float = 5.0) -> SwitchJournal:
        stores = {name: FaultyStore(name, self.disks[name], self.chance) for name in NAMES}
        self.connections += stores.values()
        return SwitchJournal(stores, KEYRING, CLOCK, primary_site="karachi", by=by, timeout_s=timeout)

    def connections_of(self, journal_number: int) -> list[FaultyStore]:
        return self.connections[3 * journal_number : 3 * journal_number + 3]


async def _order(journal: SwitchJournal, to: str = "eu", **more: Any) -> Switch:
    return await journal.order(to=to, reason="a test", **more)


async def test_all_journals_read_a_switch_from_order_to_end() -> None:
    env = Env()
    first_journal, second_journal = env.journal("the agent of eu"), env.journal()
    assert (await second_journal.active()).site == "karachi"
    switch = await _order(first_journal, evidence=("a", "b"), planned=True)
    seen = await second_journal.active()
    assert (seen.site, seen.under_way, seen.step, seen.switch_number) == ("karachi", True, "ordered", 1)
    assert seen.switch == switch
    assert (switch.source, switch.planned, switch.order.by) == ("karachi", True, "the agent of eu")
    for kind in STEPS:
        switch = await first_journal.propose(switch, kind, dsn="host=eu")
        assert switch.last.kind is kind
        assert (await second_journal.active()).under_way is (kind is StepKind.FENCED)
    seen = await env.journal().active()
    assert (seen.site, seen.made_active, seen.dsn) == ("eu", 1, "host=eu")


async def test_a_recovery_replaces_the_address_of_earlier_switches_only() -> None:
    env = Env()
    writer = env.journal()
    stores = {each.name: each for each in env.connections_of(0)}
    recovered = SwitchJournal(stores, KEYRING, CLOCK, primary_site="eu", after_switch=1)
    for site, expected in (("eu", None), ("third", "host=third")):
        switch = await _order(writer, site)
        for kind in STEPS:
            switch = await writer.propose(switch, kind, dsn=f"host={site}")
        active = await recovered.active()
        assert (active.site, active.dsn) == (site, expected)


async def test_one_of_two_concurrent_orders_succeeds() -> None:
    for seed in range(20):
        env = Env(seed)
        answers = await asyncio.gather(
            _order(env.journal(), "eu"), _order(env.journal(), "third"), return_exceptions=True
        )
        won = [answer for answer in answers if isinstance(answer, Switch)]
        lost = [answer for answer in answers if isinstance(answer, Refused)]
        assert (len(won), len(lost)) == (1, 1), (seed, answers)
        assert (await env.journal().read()).all == tuple(won)


async def test_promotion_and_abandonment_are_mutually_exclusive() -> None:
    wins = set()
    for seed in range(40):
        env = Env(seed)
        first_journal, second_journal = env.journal(), env.journal()
        switch = await first_journal.propose(await _order(first_journal), StepKind.FENCED, epoch=7)
        await second_journal.read()
        for line in env.connections:
            line.lossy = 0.2
        answers = await asyncio.gather(
            first_journal.propose(switch, StepKind.PROMOTING),
            second_journal.propose(switch, StepKind.ABANDONED),
            return_exceptions=True,
        )
        for line in env.connections:
            line.lossy = 0.0
        (seen,) = (await env.journal().read()).all
        assert seen.last.kind in {StepKind.PROMOTING, StepKind.ABANDONED}
        for answer in answers:
            if isinstance(answer, Switch):
                assert answer.last.kind is seen.last.kind, seed
            else:
                assert isinstance(answer, Unavailable)
        wins.add(seen.last.kind)
    assert len(wins) == 2, "the same side won every race"


@pytest.mark.usefixtures("virtual_time")
async def test_switch_continues_while_one_store_is_down_or_hangs() -> None:
    for n in range(3):
        env = Env()
        journal = env.journal()
        env.connections_of(0)[n].down = True
        switch = await _order(journal)
        env.connections_of(0)[n].down, env.connections_of(0)[n].hangs = False, True
        began = CLOCK.monotonic()
        for kind in STEPS:
            switch = await journal.propose(switch, kind)
        # Each request starts with the first store. If that one hangs, the journal does not wait for it.
        assert CLOCK.monotonic() - began < 4
        assert (await env.journal().active()).step == "protected"


async def test_two_stores_down_make_the_journal_unavailable() -> None:
    env = Env()
    journal = env.journal(timeout=0.5)
    for line in env.connections_of(0)[:2]:
        line.down = True
    with pytest.raises(Unavailable):
        await journal.active()
    with pytest.raises(Unavailable):
        await _order(journal)


async def test_reader_completes_a_step_that_is_on_one_store_only() -> None:
    """The author failed after the first create, and another store is down. Readers settle the step before using it."""
    env = Env()
    author = env.journal(timeout=0.5)
    for line in env.connections_of(0)[1:]:
        line.drops_creates = True
    with pytest.raises(Unavailable):
        await _order(author)
    reader, other = env.journal(), env.journal()
    env.connections_of(1)[2].down = True
    seen = await reader.active()
    assert (seen.under_way, seen.step) == (True, "ordered")
    assert (await other.active()).under_way


async def test_order_on_one_store_counts_once_another_process_copies_it() -> None:
    env = Env()
    author = env.journal(timeout=0.5)
    for line in env.connections_of(0)[1:]:
        line.drops_creates = True
    with pytest.raises(Unavailable):
        await _order(author)
    seen = await env.journal().active()  # absent on the other two stores, so it is not settled
    assert (seen.under_way, seen.switch_number) == (False, 0)
    with pytest.raises(Refused, match="switch 1 to eu"):
        await _order(env.journal(), "third")  # finds the order on the first store and has to complete it
    assert (await env.journal().active()).under_way


async def test_switch_is_completed_by_others_after_a_failure_at_any_request() -> None:
    """The process is killed after n requests. The next one completes the switch, and each step exists once."""
    for requests in range(1, 60, 3):
        env = Env(requests)
        running = asyncio.create_task(_complete(env.journal()))
        for _ in range(requests):
            await asyncio.sleep(0)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        switch = await _complete(env.journal())
        assert [step.kind for step in switch.steps] == [StepKind.ORDERED, *STEPS]
        assert (await env.journal().read()).all == (switch,)


async def _complete(journal: SwitchJournal) -> Switch:
    newest = (await journal.read()).newest
    switch = newest if newest is not None else await _order(journal)
    for kind in STEPS:
        switch = await journal.propose(switch, kind)
    return switch


async def test_promoted_switch_cannot_be_abandoned_and_allows_the_next_order() -> None:
    env = Env()
    journal = env.journal()
    switch = await journal.propose(await _order(journal), StepKind.FENCED)
    with pytest.raises(Refused, match="under way"):
        await _order(env.journal(), "third")
    switch = await journal.propose(switch, StepKind.PROMOTING)
    with pytest.raises(Refused, match="cannot be abandoned"):
        await env.journal().abandon(1, "too late")
    second = await _order(env.journal(), "third")
    assert (second.number, second.source) == (2, "eu")
    assert (await journal.active()).site == "eu"
    for kind in (StepKind.FENCED, StepKind.PROMOTING):
        second = await env.journal().propose(second, kind)
    with pytest.raises(Refused, match="superseded by"):
        await journal.propose(switch, StepKind.SERVING)


async def test_previous_switch_continues_when_the_next_is_abandoned() -> None:
    env = Env()
    journal, other = env.journal(), env.journal()
    switch = await _order(journal)
    for kind in STEPS[:-1]:
        switch = await journal.propose(switch, kind)
    await other.abandon((await _order(other, "karachi", planned=True)).number, "changed my mind")
    switch = await journal.propose(switch, StepKind.PROTECTED)
    assert switch.last.kind is StepKind.PROTECTED
    seen = await env.journal().read()
    assert [each.last.kind for each in seen.all] == [StepKind.PROTECTED, StepKind.ABANDONED]
    assert (await other.read()) == seen


async def test_without_a_log_the_primary_site_is_active() -> None:
    env = Env()
    for disk in env.disks.values():
        disk.clear()
    assert await env.journal().read() == Switches()
    assert (await env.journal().active()).site == "karachi"


@pytest.mark.parametrize("away", range(3))
@pytest.mark.parametrize("lacking", range(3))
async def test_the_cheap_check_never_misses_an_order_on_two_stores(away, lacking):
    env = Env()
    reader, writer = env.journal(), env.journal()
    env.connections_of(0)[away].down = env.connections_of(1)[lacking].down = True
    assert [await reader.seems_newest(0) for _ in range(3)] == [away == 2, True, True]
    await _order(writer)
    assert [await reader.seems_newest(0) for _ in range(3)] == [False] * 3
