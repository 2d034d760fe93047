"""The policy for connecting, with OpenSSH behind iptables. tests/storage/stores has a model with many more cases."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

import pytest

from tests.support.line import Line, missing_requirement, office_line
from tests.support.name_server import name_server
from tests.support.waiting import HANG_S, Polls, outlast
from threefold.storage.stores.connecting.caller import connecting_as
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.open_store import StoreConfig, await_turns, open_store
from threefold.storage.stores.sftp import ssh_connection, ssh_login
from threefold.storage.stores.store import ABSENT, Unknown

__all__ = ["name_server"]  # a fixture


@pytest.fixture
def line() -> Iterator[Line]:
    if why := missing_requirement():
        pytest.skip(why)
    with office_line() as made:
        yield made


async def _command(
    config: StoreConfig, notes: list[str] | None = None, role: CallerRole = CallerRole.COMMAND
) -> object:
    """Reads an object as a new process does."""
    ssh_login._experiences.clear()
    async with connecting_as(role, ([] if notes is None else notes).append):
        await await_turns([config])
        return await _read(config)


async def _read(config: StoreConfig) -> object:
    store = open_store(config)
    try:
        return await store.read("format")
    finally:
        await store.close()


@pytest.mark.slow
@pytest.mark.parametrize("action", ["REJECT", "DROP"])
async def test_a_command_waits_out_the_limit_and_the_administrator_then_gets_in(action, line, start) -> None:
    server = start()
    line.limit(server.port, action)
    config, notes = server.via(server.config, host=line.address), []
    async for _ in Polls("the limit"):
        assert await _command(config, notes) is ABSENT
        if notes:
            break
    assert f"for {line.address}, whose firewall seems to limit logins" in notes[0]
    for _ in range(2):
        assert await _command(config) is ABSENT
    assert await _command(config, role=CallerRole.URGENT) is ABSENT
    assert server.admits_sftp_by_hand(line.address)


async def test_a_firewall_is_told_from_a_closed_port(line, start, connect) -> None:
    banning, stopped = start(), start()
    line.set_banned(banning.port)
    answer = await connect(banning.via(banning.config, host=line.address)).read("format")
    assert answer == Unknown("S1 cannot be reached now: its firewall seems to limit connections")
    assert "admit this machine" in answer.hint
    stopped.kill()
    notes: list[str] = []
    answer = await _command(stopped.via(stopped.config, host=line.address), notes)
    assert (answer, notes) == (Unknown("S1 cannot be reached: connection refused"), [])

    bucket = StoreConfig("S3", "s3://bucket/t", endpoint=f"http://{line.address}:{banning.port}")
    answer = await connect(bucket, access_key_id="id", secret_access_key="secret").create("log/1", b"x")
    assert answer == Unknown("S3 cannot be reached: a firewall refuses the connection")


async def test_without_a_limit_no_command_waits_and_each_logs_in_once(start) -> None:
    server, notes = start(), []
    for _ in range(7):
        assert await _command(server.config, notes) is ABSENT
    async with connecting_as(CallerRole.COMMAND, notes.append):
        for _ in range(3):
            assert await _read(server.config) is ABSENT
    assert (notes, server.log.count("Accepted")) == ([], 8)


async def test_the_login_of_a_command_ends_the_pause_of_another_process(start, connect) -> None:
    server = start()
    resident = connect(server.config)
    away = server.key_file.with_suffix(".pub").rename(server.home / "away")
    refusal = Unknown(f"S1 refuses the key of user {server.user}")
    assert await resident.read("format") == refusal
    away.rename(server.key_file.with_suffix(".pub"))
    assert await resident.read("format") == refusal
    of_resident = dict(ssh_login._experiences)
    assert "threefold check" in (await _command(server.config, role=CallerRole.MONITOR)).hint
    assert await _command(server.config) is ABSENT
    ssh_login._experiences.update(of_resident)
    await outlast(ssh_connection._ASK_INTERVAL_S)
    assert await resident.read("format") is ABSENT


async def test_a_mistyped_password_does_not_pause_the_right_one(start, connect) -> None:
    server = start(password=True)
    assert await _read(server.config) is ABSENT
    assert "refuses the password" in (await connect(server.config, secret_access_key="typo").read("format")).reason
    assert await _read(server.config) is ABSENT


async def test_a_server_that_drops_new_logins_is_explained(start) -> None:
    server = start(settings="MaxStartups 1")
    with socket.create_connection((server.host, server.port), HANG_S) as other_client:
        assert other_client.recv(4) == b"SSH-"
        answer = await _command(server.config)
    assert answer == Unknown("S1 closed the connection before the login")
    assert "MaxStartups" in answer.hint


async def test_a_remembered_address_needs_no_name_server_but_the_host_key(start, name_server) -> None:
    server = start()
    config = server.via(server.config, host="store.test")
    assert await _command(config) is ABSENT
    name_server.answers.clear()
    assert await _command(config) is ABSENT
    server.change_host_key()
    assert await _command(config) == Unknown(f"S1 has a changed host key: {server.host_key}")
    assert server.log.count("Accepted") == 2


async def test_a_slow_name_server_does_not_count_towards_a_time_limit(start, connect, name_server) -> None:
    server = start()
    store = connect(server.via(server.config, host="store.test"), log_timeout=3)
    name_server.answers.clear()
    asyncio.get_running_loop().call_later(5, name_server.answers.set)
    assert await answers_before_deadline({"S1": store}, lambda each: each.read("format"), 3) == {"S1": ABSENT}
