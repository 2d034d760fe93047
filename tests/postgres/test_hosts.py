"""A connection string with several hosts: its parts, the choice, and real servers that hang or are promoted."""

import asyncio
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.postgres.pair import pair
from tests.support.postgres.suspended import suspended
from tests.support.waiting import HANG_S, until
from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.errors import BadInput, Unavailable
from threefold.postgres import hosts
from threefold.postgres.host_choice import Host, HostRole, HostState, SeveralWritable, choose, choose_sole, conflict
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.sql import read_only_session


@pytest.mark.parametrize(
    ("dsn", "names"),
    [
        ("host=a", ["a:5432"]),
        ("host=a,b port=7 target_session_attrs=read-write", ["a:7", "b:7"]),
        ("host=a,/run/pg port=1,", ["a:1", "/run/pg:5432"]),
        ("hostaddr=10.0.0.1,::1", ["10.0.0.1:5432", "[::1]:5432"]),
        ("host=db,db hostaddr=10.0.0.1,10.0.0.2", ["db:5432 at 10.0.0.1", "db:5432 at 10.0.0.2"]),
        ("postgresql://u:p%2Cw@a:1,[2001:db8::1]:2,c/db?sslmode=require", ["a:1", "[2001:db8::1]:2", "c:5432"]),
    ],
)
def test_split_keeps_everything_but_the_address(dsn: str, names: list[str]) -> None:
    found = hosts.split(dsn)
    assert [each.name for each in found] == names
    for each in found:
        assert not hosts.has_several(each.dsn)
        own, given = conninfo_to_dict(each.dsn), conninfo_to_dict(dsn)
        assert own["target_session_attrs"] == "any"
        assert all(own[name] == given[name] for name in given.keys() & {"user", "password", "dbname", "sslmode"})
        assert "p,w" not in repr(each)


def test_split_reads_the_environment_as_libpq_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGHOST", "a,b")
    monkeypatch.setenv("PGPORT", "1,2")
    assert [each.name for each in hosts.split("user=u")] == ["a:1", "b:2"]
    assert [each.name for each in hosts.split("host=c port=3")] == ["c:3"]


@pytest.mark.parametrize("dsn", ["host=a,b port=1,2,3", "host=a,b hostaddr=10.0.0.1", "host=a port=1,2", "host='a"])
def test_split_refuses_lists_that_do_not_match(dsn: str) -> None:
    with pytest.raises(BadInput):
        hosts.split(dsn)


def _state(
    name: str, timeline: int, system: int = 7, role: HostRole = HostRole.WRITABLE, started: str = ""
) -> HostState:
    return HostState(Host(name, ""), role, system, timeline, started)


def test_choice_takes_the_newest_timeline_of_the_cluster() -> None:
    states = [_state("a", 1), _state("b", 3, role=HostRole.REPLICA), _state("c", 2), _state("other", 9, system=8)]
    assert choose(states).host.name == "c"
    assert choose(states, 8).host.name == "other"
    with pytest.raises(SeveralWritable, match=r"c \(timeline 2\) and a \(timeline 1\)"):
        choose_sole(states[:3])


def test_a_former_primary_is_chosen_only_if_its_successor_cannot_return() -> None:
    former = _state("a", 1)
    for other in (_state("b", 0, 0, HostRole.UNKNOWN), _state("b", 2, role=HostRole.REPLICA)):
        with pytest.raises(Unavailable, match="only a accepts writes, a former primary"):
            choose([former, other], 7, 2)
    assert choose([former, _state("b", 1, role=HostRole.REPLICA)], 7, 2) == former


def test_two_addresses_of_one_server_are_no_conflict() -> None:
    assert conflict([_state("a", 2, started="1.5"), _state("b", 2, started="1.5")]) is None
    assert conflict([_state("a", 2, started="1.5"), _state("b", 2, started="1.6")]) is not None


def test_a_rejected_login_is_final_only_if_every_host_rejects_it() -> None:
    rejects = HostState(Host("a", ""), HostRole.UNKNOWN, error=BadInput("wrong password"))
    with pytest.raises(BadInput):
        choose([rejects, rejects])
    with pytest.raises(Unavailable, match="a: wrong password; b: a replica"):
        choose([rejects, _state("b", 1, role=HostRole.REPLICA)])


async def test_one_host_is_not_asked() -> None:
    dsn = "host=/nonexistent target_session_attrs=standby"
    assert await hosts.primary_dsn(dsn) == await hosts.sole_primary_dsn(dsn) == dsn


async def test_connections_follow_a_promotion_while_the_first_host_hangs_and_after_it_returns(tmp_path: Path) -> None:
    async with pair() as two:
        old, new = two.primary.server.port, two.standby.server.port
        (tmp_path / "pass").write_text("".join(f"127.0.0.1:{port}:*:{SUPERUSER}:{PASSWORD}\n" for port in (old, new)))
        (tmp_path / "pass").chmod(0o600)
        dsn = make_conninfo(two.dsn(password=None), passfile=str(tmp_path / "pass"), connect_timeout=int(2 * HANG_S))
        first, second = await hosts.survey(dsn, timeout_s=HANG_S)
        assert (first.role, second.role, second.timeline) == (HostRole.WRITABLE, HostRole.REPLICA, 1)
        assert await _port(make_conninfo(dsn, port=f"{new},{old}")) == old
        successor = asyncio.create_task(hosts.wait_for_successor(dsn, first.system_id, 1))
        asked = "SELECT FROM pg_stat_activity WHERE application_name = 'threefold hosts' AND state = 'idle'"
        await until(lambda: two.primary.sql(asked), "session on the old primary")
        with suspended(two.primary):
            waiting = asyncio.create_task(_port(dsn))
            await two.promote()
            assert await waiting == new
            assert (await successor).host == second.host
            async with await ReplicationLink.connect(dsn, application_name="t", connect_timeout_s=2 * HANG_S) as link:
                assert (await link.identify()).system_id == first.system_id
                assert hosts.split(link.dsn) == [second.host]
        assert conninfo_to_dict(await hosts.primary_dsn(dsn, timeline=2))["port"] == str(new)
        with pytest.raises(SeveralWritable, match=rf":{new} \(timeline 2\) and .*:{old} \(timeline 1\)"):
            choose_sole(await hosts.survey(dsn, timeout_s=HANG_S))
        upstream = hosts.LastPrimary()
        await until(lambda: upstream.of(dsn) == second.host.dsn, "upstream of a standby")
        async with LiveDatabase(dsn).session() as session:
            with pytest.raises(SeveralWritable):
                await session.require_sole_primary()
        # A replication connection names no database, so it works where a session is refused.
        no_sessions = make_conninfo(dsn, options="-c session_preload_libraries=absent")  # a WAL sender ignores it
        refused = await hosts.survey(no_sessions, timeout_s=HANG_S)
        assert [(each.role, each.timeline) for each in refused] == [(HostRole.WRITABLE, 1), (HostRole.WRITABLE, 2)]


async def _port(dsn: str) -> int:
    async with read_only_session(dsn, timeout_s=2 * HANG_S) as sql:
        return int((await sql.rows("SHOW port"))[0]["port"])
