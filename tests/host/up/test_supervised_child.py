"""Child processes of `threefold up`: if one ends too early, its error and its hint are reported once."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.waiting import HANG_S, until
from threefold.host.up.supervised_child import Child, accepts_connections, refuse_if_in_use, start, wait_until_ready
from threefold.kernel.errors import Refused, Unavailable


@pytest.mark.parametrize("logs", [False, True])
async def test_the_childs_error_and_hint_are_passed_on(tmp_path: Path, logs: bool) -> None:
    lines: list[str] = []
    arguments = ["threefold", "status", "--config", str(tmp_path / "threefold.toml")]
    child = await start(
        "status", arguments, lambda _, line: lines.append(line), log_file=tmp_path / "log" if logs else None
    )
    with pytest.raises(Unavailable, match=r"status ended before it served: .*threefold\.toml not found") as ended:
        await wait_until_ready(lambda: False, child, "it served")
    assert "threefold init" in ended.value.hint
    assert "hint:" not in ended.value.hint


async def _failing_child(tmp_path: Path) -> Child:
    return await start("S1", ["threefold", "status", "--config", str(tmp_path / "no.toml")], lambda _, __: None)


async def test_an_ended_child_is_not_ready_though_its_port_answers(tmp_path: Path) -> None:
    child = await _failing_child(tmp_path)
    await child.ended()
    with pytest.raises(Unavailable, match="S1 ended before it served"):
        await wait_until_ready(lambda: True, child, "it served")


async def test_a_child_that_ends_during_the_port_check_is_not_ready(tmp_path: Path) -> None:
    child = await _failing_child(tmp_path)

    def ready() -> bool:
        with suppress(ChildProcessError):  # asyncio has already reaped the child
            os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        return True

    with pytest.raises(Unavailable, match="S1 ended before it served"):
        await wait_until_ready(ready, child, "it served")


async def test_an_address_in_use_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        assert accepts_connections(address)()
        with pytest.raises(Refused, match=f"another program listens at {address}, where S1 has to listen"):
            refuse_if_in_use(address, "S1")
    refuse_if_in_use(address, "S1")


SURVIVOR = """
import os, signal, sys, time
if os.fork() == 0:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if sys.argv[1] == "own session":
        os.setsid()
    print(os.getpid(), flush=True)
time.sleep(120)
"""


@pytest.mark.parametrize("place", ["same group", "own session"])
async def test_stop_ends_although_a_worker_outlives_the_child_and_holds_its_output(tmp_path: Path, place: str) -> None:
    (tmp_path / "survivor.py").write_text(SURVIVOR)
    lines: list[str] = []
    child = await start(
        "server", ["survivor", place], lambda _, line: lines.append(line), environment={"PYTHONPATH": str(tmp_path)}
    )
    await until(lambda: bool(lines), "process id of the worker")
    worker = psutil.Process(int(lines[0]))

    def worker_runs() -> bool:
        with suppress(psutil.NoSuchProcess):
            return worker.status() != psutil.STATUS_ZOMBIE
        return False

    try:
        await asyncio.wait_for(child.stop(within=0.5), HANG_S)
        assert not child.running
        await until(lambda: worker_runs() == (place == "own session"), "end of the process group")
    finally:
        with suppress(psutil.NoSuchProcess):
            worker.kill()
        await until(lambda: not child.state().pipes, "end of the output")


async def test_a_line_of_any_length_is_passed_on(tmp_path: Path) -> None:
    (tmp_path / "talks.py").write_text("print('x' * 5_000_000); print('next'); print('y' * 3_000_000, end='')")
    lengths: list[int] = []
    environment = {"PYTHONPATH": str(tmp_path)}
    child = await start("prune", ["talks"], lambda _, line: lengths.append(len(line)), environment=environment)
    await until(lambda: not child.running, "end")
    assert (await child.ended(), lengths) == (0, [5_000_000, 4, 3_000_000])
