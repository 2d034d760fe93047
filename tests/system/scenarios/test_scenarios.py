"""Runs each scenario of the table and checks verdicts, switches and the ledger.

Each scenario has its own testbed. If the table expects no switch, none may have been ordered.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from tests.support.postgres.cluster import small_disk
from tests.support.waiting import delay, observe
from tests.system.scenarios import actions, chaos
from tests.system.scenarios.host_clock import COMPILER
from tests.system.scenarios.netns import missing_requirement
from tests.system.scenarios.scenario_table import CONTINUE, FAIL_OVER, PARTITIONS, WITH_SWITCH, WITHOUT_SWITCH, Scenario
from tests.system.scenarios.testbed import TwoSiteTestbed, running_testbed
from tests.system.scenarios.timings import add_timings

_MISSING = missing_requirement()
pytestmark = [
    pytest.mark.scenarios,
    pytest.mark.skipif(bool(_MISSING), reason=_MISSING),
]
# A switch needs more than one core to meet its time limit, so only scenarios that mostly wait run beside it.
_ONE_SWITCH_AT_A_TIME = pytest.mark.xdist_group("switches")


async def run_scenario(testbed: TwoSiteTestbed, scenario: Scenario) -> None:
    began = last = time.monotonic()
    switches = len(testbed.observations.switches())
    for action in scenario.actions:
        last = time.monotonic()
        await action(testbed)
    after_faults = time.monotonic()
    figures = {}
    if scenario.outcome == FAIL_OVER:
        figures["acked again"] = await testbed.wait_for_acks(20, site="recovery", since=after_faults) - last
    elif scenario.outcome == CONTINUE:
        figures["acked again"] = await testbed.wait_for_acks(20, since=after_faults) - after_faults
        await delay(max(0.0, after_faults + scenario.hold - time.monotonic()))
    else:
        await observe(scenario.hold)
        # Changes that were already acknowledged by the server may still arrive.
        late = testbed.ledger().acks_since(after_faults + 1.0)
        assert not late, f"{len(late)} changes were acknowledged during the fault"
    for action in scenario.after:
        await action(testbed)
    repaired_at = time.monotonic()
    await testbed.wait_for_acks(20, since=repaired_at)
    figures["longest wait"] = testbed.ledger().longest_gap(after_faults)
    ordered = testbed.observations.switches()[switches:]
    assert [each["to"] for each in ordered] == (["recovery"] if scenario.outcome == FAIL_OVER else []), testbed.output()
    for switch in ordered:
        figures["ordered"] = testbed.observations.when_ordered(switch["number"]) - last
        at = {step["kind"]: step["seconds"] for step in switch["steps"]}
        figures |= {kind: seconds for kind, seconds in at.items() if kind != "ordered"}
    verdicts = _verdicts(testbed, scenario, began)
    add_timings(scenario.name, {kind: at - last for kind, at in verdicts.items() if at > last}, figures)


def _verdicts(testbed: TwoSiteTestbed, scenario: Scenario, since: float) -> dict[str, float]:
    seen = testbed.observations.verdicts(since=since)
    if scenario.verdicts:
        assert set(scenario.verdicts) & set(seen), (
            f"{scenario.verdicts} expected, {list(seen)} seen\n{testbed.output()}"
        )
    assert not set(scenario.never) & set(seen), f"{list(seen)} seen\n{testbed.output()}"
    if scenario.outcome != FAIL_OVER:
        assert True not in testbed.observations.first("beacons/agent-recovery", "give_up", since), testbed.output()
    return seen


@pytest.mark.parametrize("scenario", [*WITHOUT_SWITCH, *PARTITIONS], ids=str)
async def test_site_stays_active(scenario: Scenario) -> None:
    async with prepared_testbed(scenario) as testbed:
        await run_scenario(testbed, scenario)
        await testbed.check_ledger("primary")


@pytest.mark.parametrize("scenario", WITH_SWITCH, ids=str)
@_ONE_SWITCH_AT_A_TIME
async def test_recovery_site_takes_over(scenario: Scenario) -> None:
    async with prepared_testbed(scenario) as testbed:
        await run_scenario(testbed, scenario)
        await testbed.wait_for_protection()
        await testbed.check_ledger("recovery")


@asynccontextmanager
async def prepared_testbed(scenario: Scenario) -> AsyncIterator[TwoSiteTestbed]:
    if scenario.clocks_at and COMPILER is None:
        pytest.skip("a wrong clock needs a C compiler")
    async with AsyncExitStack() as stack:
        prepare = None
        if "small pg_wal" in scenario.options:
            disk = stack.enter_context(small_disk(400))

            def prepare(home: Path) -> None:
                """Moves pg_wal to a file system of its own, which is a common setup."""
                data, wal = home / "primary" / "data", disk / "wal"
                shutil.move(data / "pg_wal", wal)
                (data / "pg_wal").symlink_to(wal)
                owner = data.stat()
                for path in (wal, *wal.rglob("*")):
                    os.chown(path, owner.st_uid, owner.st_gid)
                (home / "primary" / "wal").symlink_to(disk)

        yield await stack.enter_async_context(
            running_testbed(clocks_at=scenario.clocks_at, prepare=prepare, **scenario.sections)
        )


@_ONE_SWITCH_AT_A_TIME
async def test_third_site_takes_over_after_two_sites_were_lost() -> None:
    """The new active site fails before it has a standby, as Salesforce's NA14 did in 2016.

    Both sites are lost permanently. An operator makes the third site active, which has only the data in the stores.
    """
    async with running_testbed() as testbed:
        await actions.lose_host("primary")(testbed)
        await testbed.wait_for_acks(20, site="recovery")
        await actions.lose_host("recovery")(testbed)
        testbed.configure("third", recovery_site="third")
        began = time.monotonic()
        testbed.start_protect("third", part="protect-third")
        await testbed.run_command("third", "failover", "--to", "third", "--here", "--yes", "--until", "serving")
        serving = time.monotonic()
        await testbed.wait_for_acks(20, site="third", since=serving)
        add_timings("NA14", {}, {"third site from nothing": serving - began})
        assert [each["to"] for each in testbed.observations.switches()] == ["recovery", "third"], testbed.output()
        await testbed.check_ledger("third")


@_ONE_SWITCH_AT_A_TIME
async def test_old_site_is_rebuilt_and_made_active_again() -> None:
    """The recovery site takes over, the old site becomes its standby, and a planned switch makes it active again.

    No switch loses a change, and the planned one interrupts commits only briefly.
    """
    async with running_testbed() as testbed:
        await actions.kill_postgres()(testbed)
        await testbed.wait_for_acks(20, site="recovery")
        await testbed.wait_for_protection()
        began = time.monotonic()
        testbed.start_agent("primary", "--rebuild")
        await testbed.until(
            lambda: testbed.observations.standby_ready("primary"), "a standby at the old primary's site"
        )
        rebuilt = time.monotonic()
        await testbed.run_command("primary", "failback")
        await testbed.wait_for_acks(20, site="primary", since=rebuilt)
        figures = {"rebuilt": rebuilt - began, "pause of the failback": testbed.ledger().longest_gap(rebuilt)}
        add_timings("failback", {}, figures)
        assert [each["planned"] for each in testbed.observations.switches()] == [False, True], testbed.output()
        await testbed.check_ledger("primary")


@pytest.mark.parametrize("seed", [1003, pytest.param(1052, marks=pytest.mark.soak)])
@_ONE_SWITCH_AT_A_TIME
async def test_chaos_round(seed: int) -> None:
    """Two of the rounds of `make chaos`."""
    lines: list[str] = []
    try:
        await chaos.run_round(seed, lines.append)
    except BaseException:
        print(f"seed {seed}:", *lines, sep="\n")
        raise
