"""What a drill's command can reach, and how drills share a machine."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import delay
from threefold.features.drill.application import ApplicationCheck, with_application
from threefold.features.drill.drill_result import Isolation
from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.workspace import turn_on_machine
from threefold.kernel.clock import SystemClock
from threefold.recover.folder.running_mark import is_present, present, watching

ATTEMPTS = """
import asyncio, os, sys
from socket import *
allowed, other = (("127.0.0.1", int(each)) for each in sys.argv[1:])
for name, attempt in {
    "allowed": lambda: create_connection(("localhost", allowed[1])),
    "listen": lambda: create_server(("127.0.0.1", 0)),
    "loop": lambda: asyncio.run(asyncio.sleep(0)),
    "files": lambda: os.renames("file", "folder/file"),
    "tcp": lambda: create_connection(other),
    "fast open": lambda: socket().sendto(b"x", MSG_FASTOPEN, other),
    "multipath": lambda: socket(AF_INET, SOCK_STREAM, 262).connect(other),
    "datagram": lambda: socket(AF_INET, SOCK_DGRAM).sendto(b"x", other),
    "unix": lambda: socket(AF_UNIX).connect("unix"),
}.items():
    try:
        attempt()
        print(name)
    except PermissionError:
        pass
"""


def test_a_command_connects_only_to_the_allowed_ports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sandbox = Sandbox.of_this_machine()
    if not sandbox.limits_commands:
        pytest.skip("needs seccomp and Landlock's rules for TCP")
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    with (
        socket.create_server(("127.0.0.1", 0)) as allowed,
        socket.create_server(("127.0.0.1", 0)) as other,
        socket.create_server("unix", family=socket.AF_UNIX),
    ):
        ports = [each.getsockname()[1] for each in (allowed, other)]
        arguments = [sys.executable, "-c", ATTEMPTS, *map(str, ports)]
        worked = subprocess.check_output(arguments, preexec_fn=sandbox.for_command(ports[:1]), text=True)
    assert worked.splitlines() == ["allowed", "listen", "loop", "files"]


@pytest.mark.parametrize(
    ("sandbox", "isolate", "limit"),
    [
        (Sandbox(seccomp=True, landlock=4), True, "ports of any host: 8000"),
        (Sandbox(seccomp=True, landlock=4), False, "the drill plan turns its isolation off"),
        (Sandbox(seccomp=True, landlock=3), True, "this machine cannot restrict it"),
        (Sandbox(landlock=4), True, "this machine cannot restrict it"),
    ],
)
def test_the_report_says_what_the_command_could_reach(sandbox: Sandbox, isolate: bool, limit: str) -> None:
    wanted = ApplicationCheck("shop", command="true", command_ports=(8000,), isolate_command=isolate)
    found = with_application(Isolation(), wanted, sandbox)
    assert (limit in found.not_covered[0], bool(found.measures)) == (True, "8000" in limit)


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
async def test_scheduled_drills_run_one_at_a_time() -> None:
    clock, events = SystemClock(), []
    name = clock.new_id()

    async def drill() -> None:
        async with turn_on_machine(clock, lambda _: None, name) as waited:
            events.append(("begins", waited))
            await delay(0.05)
            events.append(("ends", waited))

    await asyncio.gather(drill(), drill())
    assert events == [("begins", False), ("ends", False), ("begins", True), ("ends", True)]


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
def test_a_recovery_that_has_ended_is_still_noticed() -> None:
    system = SystemClock().new_id()
    with watching("recover", system) as has_begun:
        with present("recover", f"{system}-other"):
            assert not has_begun()
        for _ in range(1000):  # more than the socket's queue holds
            with present("recover", system):
                pass
        assert (is_present("recover", system), has_begun(), has_begun()) == (False, True, True)
