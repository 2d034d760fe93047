"""Production is switched off for its image, and the clone boots first. It lacks no WAL, so it continues the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.support.command_line import threefold
from tests.support.console import console
from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.sites.other_machine import another_machine, copy_disk
from tests.support.sites.protect_process import Site, site
from tests.support.waiting import until
from threefold.features.console.recovered_copies import RecoveredCopy
from threefold.kernel.lsn import Lsn
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.stored_fork import StoredFork

_KEEP_NOTHING = '[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n'


async def _open_fork(here: Site) -> OpenFork | None:
    async with here.parts() as parts:
        return await StoredFork(parts.stores, parts.keyring, parts.clock).read_open()


@asynccontextmanager
async def _clone_leads(shutdown: str, *, idle: bool = False) -> AsyncIterator[tuple[Site, Site]]:
    """Yields the original, which has come back as a copy, and its clone. ``idle``: they meet before any commit."""
    async with site() as here:
        here.configure(more=_KEEP_NOTHING)
        protect, clone = await here.protect(), another_machine(here)
        await here.done("snapshot")
        await here.primary.sql("CREATE TABLE notes AS SELECT 'real' AS text")
        await here.primary.server.stop(shutdown)
        protect.kill()
        await copy_disk(here, clone)

        await clone.primary.server.start()
        await clone.protect()
        here.primary.server.settings = {**here.primary.server.settings}
        del here.primary.server.settings["synchronous_standby_names"]  # `down` cannot change the command line
        await here.primary.server.start()
        returned = here.begin_protecting("--wait")
        if idle:
            await returned.wait_for_output("this primary is not protected")
        await clone.primary.sql("UPDATE notes SET text = 'test data'")
        await until(lambda: _open_fork(here), "note of the fork", output=lambda: returned.output)
        yield here, clone


@pytest.mark.slow
@pytest.mark.parametrize("shutdown", ["fast", "immediate"])
async def test_recover_asks_and_prune_keeps_the_state_before_the_clone(shutdown: str) -> None:
    async with _clone_leads(shutdown) as (here, clone):
        error = await here.refused("recover", "--into", here.home / "asked")
        original, newest = error["histories"]
        assert (error["exit_code"], newest["commits"], newest["unprotected_until"]) == (3, 1, None)
        assert original["last"] < original["unprotected_until"]

        for verb in ("snapshot", "snapshot", "prune", "prune"):
            await clone.done(verb)
        for process in here.processes:
            process.kill()
        here.destroy_primary()
        clone.primary.server.kill()
        result = await here.recover("--history", "1")
        assert await here.primary.sql("SELECT text FROM notes") == [("real",)]
        assert any("may be missing" in note for note in result["notes"])
        await here.protect()  # its succession decides
        assert await _open_fork(here) is None


@pytest.mark.slow
async def test_the_protected_history_can_be_recovered_and_detaching_the_copy_decides() -> None:
    async with _clone_leads("fast", idle=True) as (here, clone):
        spare = another_machine(here)
        await spare.recover("--history", "2")
        assert await spare.primary.sql("SELECT text FROM notes") == [("test data",)]
        fork = await _open_fork(here)
        assert (await clone.done("status"))["standing"]["open_fork"]["host"] == fork.host
        assert "may be the original" in str((await here.done("status"))["reasons"])
        await clone.done("recover", "--into", clone.home / "before", "--isolated", "--to", fork.parted_at.isoformat())

        down = ("down", str(here.home), "--release", "--admin", SUPERUSER)
        detached = await asyncio.to_thread(threefold, *down, **(here.environment() | {"PGPASSWORD": PASSWORD}))
        assert detached.returncode == 0, detached.stderr
        assert "This database is a copy" in detached.stdout
        await clone.done("recover", "--into", clone.home / "decided", "--isolated")


@pytest.mark.slow
async def test_a_take_over_by_the_protected_server_decides() -> None:
    async with _clone_leads("fast") as (here, clone):
        status = await asyncio.to_thread(threefold, "status", "--config", str(clone.config), **clone.environment())
        assert "protect --take-over" in status.stdout
        await clone.protect("--take-over")
        assert await _open_fork(here) is None


@pytest.mark.slow
async def test_the_console_asks_and_recovers_the_state_before_the_clone() -> None:
    async with _clone_leads("fast") as (_, clone), console(clone) as running:
        question = await running.get("/actions/recover")
        assert "Choose history 1" in question.text
        assert "job" not in question.hidden_fields
        end = Lsn((await _open_fork(clone)).lsn)
        assert f"history 1, up to {end}" in (await running.get("/actions/recover?history=1")).text
        try:
            job = await running.ended(await running.start("recover", history="1"))
            assert "may be missing" in job.text
        finally:
            for each in clone.home.glob("console/copies/crm/*"):
                RecoveredCopy(each).remove()
