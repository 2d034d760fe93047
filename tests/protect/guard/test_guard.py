"""`threefold guard` with real servers: work goes on whatever fails, and the protection returns by itself."""

from __future__ import annotations

import signal

import psutil
import pytest

from tests.support.sites.guarded import Guarded, declared, guarded
from tests.support.sites.uploads import Uploads
from tests.support.waiting import until
from threefold.storage.quorum.degraded import DRAINED
from threefold.storage.quorum.period_keys import PERIODS

pytestmark = pytest.mark.slow
BULK = "CREATE TABLE bulk AS SELECT md5(n::text) FROM generate_series(1, 400000) n"  # more than the sockets' buffers


async def _recovers_everything(system: Guarded, uploads: Uploads) -> dict:
    system.here.destroy_primary()
    system.lose_processes()
    system.uploads.rename(system.here.home / "lost")
    result = await system.here.recover()
    await uploads.check(system.here.primary, system.uploads)
    return result


@pytest.mark.parametrize("major", [18, 15])
async def test_work_goes_on_without_the_stores_and_all_of_it_is_recovered_later(major: int) -> None:
    async with guarded(major) as system:
        here, uploads = system.here, Uploads()
        guard = psutil.Process(system.guard.pid)
        await until(lambda: not guard.children(), "end of the recorder")
        assert guard.memory_info().rss < 40e6
        async with uploads.running(here.primary, system.uploads):
            await uploads.progress()
        # The alert names the first standby that is behind. After this commit, neither is.
        await here.primary.sql("SELECT pg_logical_emit_message(true, '', '')")
        await here.status_when(lambda status: status["protection"] == "protected")
        for name in ("S2", "S3"):
            here.stores[name].stop()
        async with uploads.running(here.primary, system.uploads):
            alert = await system.alert("fault_began", "guard")
            assert "work goes on unprotected: the protection service did not confirm" in alert["summary"]
            assert "pg_wal grows without a limit" in alert["summary"] or "has room for" in alert["summary"]
            await here.primary.sql(BULK)
            ((in_period,),) = await here.primary.sql("SELECT now()")
            await uploads.progress()
            status = await here.status_when(lambda status: status["guard_stands_in"])
            assert (status["protection"], status["guard_stands_in"], status["way_out"]) == ("unprotected", True, "")
            assert not any("saves wait" in each["text"] for each in status["reasons"])
            for name in ("S2", "S3"):
                here.stores[name].resume()
            await system.protected_again()
            await system.alert("fault_ended", "guard")
            await uploads.progress()
        begun, ended = sorted(key for key in (await declared(here)).holders if key.startswith(PERIODS))
        assert ended == begun + DRAINED
        earlier = await here.done("recover", "--into", here.home / "earlier", "--to", in_period.isoformat())
        assert any("this moment is in a period" in each for each in earlier["notes"])
        notes = (await _recovers_everything(system, uploads))["notes"]
        assert not any("let work go on unprotected" in each for each in notes)


async def test_the_primary_can_be_restarted_while_the_stores_are_away() -> None:
    async with guarded() as system:
        here, uploads = system.here, Uploads()
        async with uploads.running(here.primary, system.uploads):
            await uploads.progress()
            for name in ("S2", "S3"):
                here.stores[name].stop()
            await system.alert("fault_began", "guard")
            await uploads.progress()
        await here.primary.server.stop("fast", timeout=50)
        await here.primary.server.start()
        await here.primary.sql("CREATE TABLE after_the_restart ()")
        for name in ("S2", "S3"):
            here.stores[name].resume()
        await system.protected_again()
        await _recovers_everything(system, uploads)
        assert await here.primary.sql("TABLE after_the_restart") == []


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.parametrize("which", ["protect", "agent"])
async def test_work_goes_on_when_a_process_dies_or_freezes(which: str, how: signal.Signals) -> None:
    async with guarded() as system:
        here, uploads, process = system.here, Uploads(), getattr(system, which)
        async with uploads.running(here.primary, system.uploads):
            await uploads.progress()
            process.signal(how)
            await here.primary.sql(BULK)
            await uploads.progress()
            assert set(await system.stand_ins()) == {"threefold" if which == "protect" else "threefold_files"}
            await system.alert("fault_began", "guard")
            if how == signal.SIGSTOP:
                process.signal(signal.SIGCONT)
            elif which == "agent":
                system.start_agent()
            else:
                system.protect = await here.protect("--wait")
            await system.protected_again()
            await uploads.progress()
        await _recovers_everything(system, uploads)
