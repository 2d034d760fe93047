"""Only production is protected: beside a replaced primary, a rehearsal and a clone, with real servers."""

from __future__ import annotations

import pytest

from tests.support.sites.guarded import declared, guarded
from tests.support.sites.other_machine import another_machine, copy_disk
from tests.support.sites.protect_process import Process, Site, site
from tests.support.sites.remedies import commands_in, remedy_of, shown_by, until_gone
from tests.support.waiting import Polls, until
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.settings.sections.sections import load
from threefold.storage.quorum.period_keys import PERIODS

pytestmark = pytest.mark.slow
_NOT_LED = "this primary is not protected"


async def _is_not_led(protect: Process, fault: str) -> None:
    async for _ in Polls("judgement", output=lambda: protect.output):
        assert '"leading"' not in protect.output, fault
        if _NOT_LED in protect.output:
            return


async def _status(here: Site, state: str) -> dict:
    return await here.status_when(lambda status: status["standing"]["state"] == state)


async def test_a_replaced_primary_confirms_nothing_until_a_person_goes_back() -> None:
    async with guarded(files=False) as system:
        old, new = system.here, another_machine(system.here)
        system.lose_processes()
        await old.primary.sql("SET synchronous_commit = local; INSERT INTO uploads VALUES ('only here')")
        old.primary.server.kill()
        await new.recover()
        (await new.protect()).kill()

        await old.primary.server.start()
        await _is_not_led(refusing := old.begin_protecting("--wait"), "a replaced primary has taken the log")
        status = await _status(old, "replaced")
        assert (status["protected"], status["standing"]["replaced_by"]["cause"]) == (False, "recovery")
        only_here = status["standing"]["only_here"]
        assert [(each["table"], each["inserted"]) for each in only_here["tables"]] == [("public.uploads", 1)]
        commit = await old.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('waits')")
        system.begin_guard()
        await system.guard.wait_for_output("the guard does not end that")
        assert not commit.done()
        assert (await old.refused("prune"))["exit_code"] == 3

        assert "was replaced" in await shown_by(old, await remedy_of(old, "log-production", "check"), "status")
        ((_, *options),) = commands_in(await remedy_of(old, "not-production"), "protect")
        refusing.kill()
        await old.protect(*options)
        await commit
        await until_gone(old, "not-production")
        await _is_not_led(new.begin_protecting(), "the former successor has taken the log")
        assert (await _status(new, "replaced"))["standing"]["replaced_by"]["cause"] == "take-over"


async def test_a_forgotten_rehearsal_does_not_take_over_when_production_is_lost() -> None:
    async with site() as here:
        protect, spare = await here.protect(), another_machine(here)
        await here.done("snapshot")
        await spare.recover()
        await here.primary.sql("CREATE TABLE after_the_rehearsal ()")
        protect.kill()
        here.primary.server.kill()
        await _is_not_led(spare.begin_protecting("--wait"), "a rehearsal has replaced production")
        await _status(spare, "copy")


async def test_a_clone_changes_nothing_of_production_until_a_person_chooses_it() -> None:
    async with guarded() as system:
        here, clone = system.here, another_machine(system.here)
        await here.primary.server.stop("fast")
        await copy_disk(here, clone)
        (clone.home / "uploads").mkdir()
        (clone.home / "uploads/staging").write_text("test data")
        await here.primary.server.start()
        await here.status_when(lambda status: status["protected"])
        await system.protected_again()

        await clone.primary.server.start()
        protect, agent = clone.begin_protecting("--wait"), clone.run("files", "run")
        clone.run("guard")
        await clone.primary.sql("INSERT INTO uploads SELECT generate_series(1, 9999)")  # its guard confirms this
        await _is_not_led(protect, "a clone has taken the log")
        await agent.wait_for_output("Threefold does not protect this primary")
        await until(lambda: any("not-production" in each["fault"] for each in system.hook.accepted), "alert")
        assert [(await clone.refused(verb))["exit_code"] for verb in ("snapshot", "prune")] == [3, 3]
        assert "would act on production" in (await clone.refused("upgrade", "begin"))["error"]
        own = load(clone.config)
        assert dsn_outside_switch(own, 0, "primary") is None
        assert dsn_outside_switch(own, 1, "recovery") == own.system.dsn
        assert (await declared(here)).active(PERIODS) == []
        assert '"connected"' not in agent.output

        system.lose_processes()
        here.primary.server.kill()
        clone.primary.server.kill()
        assert (await clone.refused("prune"))["exit_code"] == 3
        await _status(clone, "copy")
        await clone.primary.server.start()
        await _is_not_led(protect := clone.begin_protecting("--wait"), "a clone has forgotten production")

        protect.kill()
        (await clone.protect("--take-over")).kill()
        await here.primary.server.start()
        await _is_not_led(here.begin_protecting("--wait"), "the original has taken the log back")
        await _status(here, "replaced")
        await clone.protect()


@pytest.mark.parametrize("same_address", [True, False])
async def test_a_draas_server_that_outlives_its_primary_is_no_living_production(same_address: bool) -> None:
    async with site() as here:
        await here.protect("--wait")
        await here.done("snapshot")
        await here.primary.sql("CREATE TABLE mistake ()")
        here.destroy_primary()
        new = here if same_address else another_machine(here)
        await new.recover("--to", "immediate")
        if not same_address:
            await new.protect()
        await _status(new, "production")
