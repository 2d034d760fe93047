"""Short fixed lives. Each has an order of events that random seeds reach only rarely."""

from __future__ import annotations

from itertools import count

import pytest

from tests.system.simulation.production.machine import Machine
from tests.system.simulation.production.run import ProductionRun, Story
from tests.system.simulation.production.standbys import ask_guard
from tests.system.simulation.production.stores import LONGEST_DELAY_S
from threefold.kernel.errors import Unavailable


async def old_machine_is_back(run: ProductionRun, first: Machine) -> None:
    """The old machine boots beside its successor. After a fail-back, its earlier clone stays replaced."""
    clone = run.sites.clone(first)
    recovered = await _disaster(run, first)
    await run.expect_undisturbed(recovered, first)
    await _take_over(run, first)
    await run.expect_undisturbed(first, clone)


async def one_store_answers(run: ProductionRun, first: Machine) -> None:
    """The old machine reaches only one store. Later it is production again, and that store misses the take-over."""
    await _disaster(run, first)
    first.line.cut = {"S2", "S3"}
    await _ask_guard_without_quorum(run, run.sites.boot(first))
    first.line.cut = {"S1"}
    await _take_over(run, first)
    first.line.cut = {"S2", "S3"}
    await _ask_guard_without_quorum(run, first)


async def record_that_lost(run: ProductionRun, first: Machine) -> None:
    """A successor's record has lost its number to production, and is on the only store that answers."""
    sites = run.sites
    sites.switch_off(first)
    sites.stores.create_s = LONGEST_DELAY_S
    recovered = sites.boot(await sites.recover())
    await run.advance()
    sites.switch_off(recovered)
    sites.stores.create_s = 0
    first.line.cut = {"S1"}
    await run.expect_production(sites.boot(first), "resumes")
    await run.advance(LONGEST_DELAY_S)
    first.line.cut = {"S2", "S3"}
    await _ask_guard_without_quorum(run, first)


async def _ask_guard_without_quorum(run: ProductionRun, machine: Machine) -> None:
    with pytest.raises(Unavailable):
        await ask_guard(machine, run.sites.log, run.checker, run.sites.clock)


async def clone_and_rehearsal(run: ProductionRun, first: Machine) -> None:
    """Copies boot beside a quiet production, which a person has chosen needlessly."""
    await run.sites.choose(first)
    await run.expect_undisturbed(first, run.sites.clone(first), await run.sites.recover())


async def late_record(run: ProductionRun, first: Machine) -> None:
    """A successor's record is on its way while the old machine boots and confirms."""
    sites = run.sites
    sites.switch_off(first)
    sites.stores.create_s = LONGEST_DELAY_S
    recovered = sites.boot(await sites.recover())
    await run.advance()
    sites.switch_off(recovered)
    sites.stores.create_s = 0
    await run.expect_production(sites.boot(first), "resumes")
    await run.advance(LONGEST_DELAY_S)


async def stalled_successor(run: ProductionRun, first: Machine) -> None:
    """A successor stalls at each of its steps in turn, and production boots meanwhile."""
    sites = run.sites
    for step in count():
        sites.switch_off(*sites.running)
        recovered = await sites.recover(earlier=1)
        recovered.stalls_in = step
        sites.boot(recovered)
        await run.advance(12)
        if run.checker.production is recovered:
            return
        sites.boot(first)
        await run.advance(LONGEST_DELAY_S)
        await run.expect_production(first, "resumes")


async def interrupted_take_over(run: ProductionRun, first: Machine) -> None:
    """A chosen copy is switched off at each of its steps in turn, and needs no second choice."""
    sites, production = run.sites, first
    for step in count():
        copy = sites.boot(sites.clone(production))
        await run.advance(10)
        production.write()
        await run.advance(3)
        copy.stalls_in = step
        await sites.choose(copy)
        await run.advance(3)
        if copy.streams:
            return
        sites.switch_off(copy, production)
        await run.expect_production(sites.boot(copy), "take-over")
        production = copy


async def lost_marks(run: ProductionRun, first: Machine) -> None:
    """A chosen server loses its slots by accident, and is later followed by a replica that lags."""
    await _disaster(run, first)
    await _take_over(run, run.sites.boot(first))
    run.sites.switch_off(first)
    first.change(slots=frozenset())
    await run.expect_production(run.sites.boot(first), "resumes")
    await run.expect_production(run.sites.boot(run.sites.promote(first, lag=1)), "resumes")


async def patroni_drops_marks(run: ProductionRun, first: Machine) -> None:
    """Patroni drops the slots of a chosen server while it runs."""
    sites = run.sites
    first.change(has_patroni=True)
    await _disaster(run, first)
    await _take_over(run, sites.boot(first))
    first.change(slots=frozenset())
    await ask_guard(first, sites.log, run.checker, sites.clock)


async def crashes_and_promotions(run: ProductionRun, first: Machine) -> None:
    """An epoch that never begins and a promotion add nothing to the chain."""
    run.sites.log.claim()
    promoted = run.sites.boot(run.sites.promote(first))
    await run.expect_production(promoted, "resumes")
    await run.expect_undisturbed(promoted, first)
    assert not run.checker.causes


async def _disaster(run: ProductionRun, production: Machine) -> Machine:
    run.sites.switch_off(production)
    recovered = run.sites.boot(await run.sites.recover())
    await run.expect_production(recovered, "disaster")
    return recovered


async def _take_over(run: ProductionRun, machine: Machine) -> None:
    await run.sites.choose(machine)
    await run.expect_production(machine, "take-over")


STORIES: tuple[Story, ...] = (
    old_machine_is_back,
    one_store_answers,
    record_that_lost,
    clone_and_rehearsal,
    late_record,
    stalled_successor,
    interrupted_take_over,
    lost_marks,
    patroni_drops_marks,
    crashes_and_promotions,
)
