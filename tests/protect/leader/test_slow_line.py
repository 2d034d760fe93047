"""Whole sites behind an office's uplink: what they say while it is full, and that nothing takes it for a failure."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator

import pytest

from tests.support.line import Line, missing_requirement, office_line
from tests.support.sites.guarded import guarded
from tests.support.sites.protect_process import Site, site
from tests.support.waiting import Polls, until

pytestmark = pytest.mark.slow
MB = 10**6
_SENDER = "SELECT active_pid FROM pg_replication_slots"


@pytest.fixture
def line() -> Iterator[Line]:
    if reason := missing_requirement():
        pytest.skip(reason)
    with office_line() as made:
        yield made


async def _import(here: Site, megabytes: int) -> None:
    """Writes WAL that does not compress, without waiting for the stores."""
    path = here.primary.server.data_dir / "import"
    path.write_bytes(os.urandom(megabytes * MB))
    path.chmod(0o644)
    await here.primary.sql(
        "SET synchronous_commit = local; CREATE TABLE import AS SELECT pg_read_binary_file('import')"
    )
    path.unlink()


def _ids(status: dict) -> set[str]:
    return {each["id"] for each in status["reasons"]} - {"snapshot", "commit-wait/unconfirmed"}


async def _full(here: Site) -> dict:
    return await here.status_when(lambda status: _ids(status) == {"line-full"} and status["line"]["seconds_to_go"])


@pytest.mark.parametrize("shape", [{}, {"loss": 0.02}, {"queue_s": 5}], ids=["plain", "loss", "deep queue"])
async def test_a_full_line_is_named_and_causes_no_election_spool_or_reconnection(line: Line, shape: dict) -> None:
    async with site(settings={"wal_sender_timeout": "15s"}) as here:
        here.configure(more='[failover]\nwithout_quorum = "spool"\nspool_dir = "spool"\n')
        here.config.write_text(line.through(here.config.read_text()))
        leader = await here.protect()
        await here.caught_up()
        second = here.begin_protecting("--wait")
        await second.wait_for_output("waiting")
        sender = await here.primary.sql(_SENDER)
        line.up.shape(8, **shape)
        await _import(here, 20)

        await _full(here)
        # More than two copies of the leader's buffer. The first estimate may assume the compression of earlier WAL.
        found = await here.status_when(lambda status: status["line"]["bytes_to_go"] > 20 * MB)
        assert found["line"]["bytes_to_go"] < 44 * MB
        await here.caught_up()
        later = await here.status_when(lambda status: status["protected"] and status["line"]["later_bytes"])
        assert 0.5 * MB < later["line"]["bytes_per_second"] < 1.5 * MB
        assert "further copies" in later["notes"][0]["cause"]
        # Further copies yield to all other traffic. Frequent runs of `status` would make them four times slower.
        async for _ in Polls("the end of the further copies", every=10):
            if not (await here.leader()).line.owed_bytes:
                break
        await here.status_when(lambda status: status["protected"] and not status["line"]["later_bytes"])

        assert await here.primary.sql(_SENDER) == sender
        assert (await here.leader()).epoch == 1
        assert "the line is full" in leader.output
        errors = [each for each in leader.output.splitlines() if '"error"' in each]
        assert all("the line is full" in each for each in errors), errors  # an outage is logged with its cause
        await here.same_as_primary()


async def test_the_guard_and_a_snapshot_name_the_line_and_the_protection_returns(line: Line) -> None:
    async with guarded(files=False, route=line.through) as system:
        here = system.here
        line.up.shape(8)
        await _import(here, 20)
        await here.primary.sql("DROP TABLE import")
        assert "the line is full" in (await system.alert("fault_began", "guard"))["text"]
        assert (await _full(here))["guard_stands_in"]
        snapshot = here.run("snapshot", "--json")
        await snapshot.wait_for_output("the line is full")
        await system.protected_again()
        assert (await here.leader()).line.owed_bytes  # the guard has not waited for the further copies
        assert await snapshot.ended() == 0
        assert not [each for each in system.hook.accepted if each["fault"].startswith(("store", "line-slow"))]


async def test_stores_that_die_behind_a_full_line_are_named(line: Line) -> None:
    async with site() as here:
        here.config.write_text(line.through(here.config.read_text()))
        leader = await here.protect()
        await here.caught_up()
        line.up.shape(5)
        await _import(here, 20)
        stores = (await _full(here))["leader"]["stores"]
        first, second, _ = (each["name"] for each in sorted(stores, key=lambda each: each["waiting_bytes"]))

        line.set_silent(here.ports[first])
        settled = (await here.leader()).settled

        async def has_advanced() -> bool:
            return (await here.leader()).settled > settled + 3 * MB

        await until(has_advanced, "progress on the two other stores")
        await here.status_when(lambda status: _ids(status) == {"line-full", f"store/{first}"})
        here.stores[second].kill()
        await leader.wait_for_output("too few stores answer")
        await here.status_when(lambda status: _ids(status) == {"stores"})

        line.set_silent(here.ports[first], silent=False)
        await here.same_as_primary()


async def test_a_commit_that_waits_for_its_file_names_the_line(line: Line) -> None:
    async with guarded(max_wait="forever", route=line.through) as system:
        line.up.shape(8)
        # The agent would begin with the part of a file that is written so far, and first report only that size.
        upload = system.here.home / "scan"
        upload.write_bytes(os.urandom(15 * MB))
        upload.rename(system.uploads / "scan")
        commit = asyncio.create_task(system.here.primary.sql("INSERT INTO uploads VALUES ('scan')"))
        assert 10 * MB < (await _full(system.here))["line"]["bytes_to_go"] < 32 * MB
        assert "the line is full" in (await system.alert("fault_began", "protection"))["text"]
        await commit
        await system.here.status_when(lambda status: status["protected"])
