"""A recovery that takes every default ends each seeded attack with good files and all earlier saves.

``SEED=1000 make soak PYTEST=tests/system/ransomware`` runs 200 attacks and 100 ordinary days from another first seed.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from datetime import datetime, timedelta
from random import Random

import pytest

from tests.support.sampling import sampled
from tests.support.storage.files import contents
from tests.system.ransomware.attack import Attack, Plan
from tests.system.ransomware.office import Office
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.progress import NoProgress
from threefold.recover.attack.attack_traces import find_traces
from threefold.recover.attack.log_evidence import LogEvidence
from threefold.recover.attack.proposal import AttackDamage, Proposal, propose, target_of
from threefold.recover.damage.set_examination import SetExamination, examine_sets
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.file_version import microseconds, time_of
from threefold.storage.files.set_stores import SetStores

pytestmark = pytest.mark.usefixtures("virtual_time")
FIRST = int(os.environ.get("SEED", "0"))
ALERT_S = 20  # of the 30 s until a person has the alert; the rest is for the beacon and the delivery


@dataclass
class Recovered:
    damage: AttackDamage
    proposal: Proposal
    files: dict[str, bytes]
    saves: int


async def recover(office: Office, stores: SetStores, as_of: datetime | None) -> Recovered:
    """Takes the steps of `threefold recover` that decide: the proposal, and then the files of its moment."""
    until_us = microseconds(as_of or office.now)
    saves = [each for each in office.saves if each.at_us <= until_us]
    changes = [each for each in office.row_changes if microseconds(each.at) <= until_us]
    log = LogEvidence(office.began, [each.at_us for each in saves], changes)
    attacked_us = microseconds(as_of) if as_of else None
    async with open_catalogue(stores.another()) as catalogue:
        newest = SetExamination(catalogue, catalogue.moment_at(None), None, NoProgress())
        await examine_sets([newest], attacked_us)
        damage = AttackDamage([newest.damage] if newest.damage else [], log, as_of)
        proposal = propose(damage)

        target = target_of(proposal.proposed)
        saves = [each for each in saves if target is None or each.at_us <= microseconds(target)]
        last = saves[-1]
        moment = Moment(0, 1, (), last.position, last.position, time_of(last.at_us), target)
        chosen = SetExamination(catalogue, moment, FileVersions.GOOD, NoProgress())
        await examine_sets([chosen], attacked_us)
        if good := chosen.good_versions():
            catalogue.correct(moment, good.corrections)
        return Recovered(damage, proposal, await contents(catalogue, moment), len(saves))


async def ordinary_days(office: Office, tasks: int) -> list[str]:
    await office.open(office.chance.randint(30, 70))
    await office.save()
    done = []
    for _ in range(tasks):
        await office.work(office.chance.randint(2, 8))
        done.append(await office.own_work())
    await office.work(3)
    return done


async def suspects_attack(office: Office) -> bool:
    await asyncio.sleep(ALERT_S)  # virtual
    await office.agent.idle()
    return "encrypted" in office.agent.problems


@pytest.mark.parametrize("seed", sampled(range(FIRST, FIRST + 200), quick=16))
async def test_an_attack(seed, tmp_path) -> None:
    office = Office(Random(seed), tmp_path / "files")
    plan = Plan.draw(office.chance)
    try:
        story = plan, await ordinary_days(office, office.chance.randint(0, 2))
        attack = Attack(office, plan)
        await attack.run()
        is_told = await suspects_attack(office)
    finally:
        await office.agent.stop()
    print(story)

    traces = find_traces(office.store_evidence())
    as_of = traces.proposed if traces else None
    assert bool(as_of) == bool(attack.first_removal)
    assert as_of is None or abs(as_of - attack.first_removal) < timedelta(seconds=1)
    stores, good = attack.view or (office.stores, office.good)
    result = await recover(office, stores, as_of)

    assert [name for name, content in result.files.items() if content not in office.made] == []
    assert [name for name, content in good.items() if result.files.get(name) != content] == []
    assert [name for name in result.files if name.endswith((".locked", ".crypt"))] == []
    earlier_saves = [each for each in office.saves if each.at_us < microseconds(attack.first_damage)]
    assert result.saves >= len(earlier_saves)
    assert result.proposal.is_attack
    proposed = result.proposal.proposed
    assert proposed.harmed is None
    assert result.saves + proposed.left_out == len(result.damage.log.saves)
    has_damaged_rows = attack.rows_damaged is not None and attack.rows_damaged <= (as_of or office.now)
    assert (result.proposal.candidates[-1].harmed is not None) == has_damaged_rows
    assert is_told


@pytest.mark.parametrize("seed", sampled(range(FIRST, FIRST + 100), quick=8))
async def test_ordinary_days_raise_no_alarm(seed, tmp_path) -> None:
    office = Office(Random(f"ordinary {seed}"), tmp_path / "files")
    try:
        print(await ordinary_days(office, 4))
        assert not await suspects_attack(office)
    finally:
        await office.agent.stop()

    assert find_traces(office.store_evidence()) is None
    result = await recover(office, office.stores, None)
    assert (result.damage.sets, result.proposal.is_attack, result.saves) == ([], False, len(office.saves))
    assert result.files.items() >= office.good.items()
