"""Checks that a forked process (tests/support/forked.py) behaves like a new interpreter."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support import forked
from tests.support.processes import has_ended
from tests.support.waiting import until
from threefold.kernel.process.child_process import start_child, start_child_async

if not forked.IS_ENABLED:
    pytest.skip("processes are not forked here", allow_module_level=True)

IS_FORK = "import sys; print('tests.support.fork_server' in sys.modules)"
FACTS = """
import atexit, json, os, psutil, signal, sys
this = psutil.Process()
facts = [this.ppid(), this.cmdline(), this.environ(), this.cwd(), os.getsid(0) == this.pid, os.umask(0), sys.argv]
facts += [input(), sorted(each.fd for each in this.open_files()), list(signal.pthread_sigmask(signal.SIG_BLOCK, ()))]
atexit.register(print, json.dumps(facts))
sys.exit("the end")
"""
PARENT = """
import sys
from threefold.kernel.process.child_process import start_child
start_child([sys.executable, "-c", sys.argv[1]]).wait()
"""


def test_a_fork_has_the_attributes_and_the_end_of_a_new_interpreter(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FACTS, "two words"]
    with (tmp_path / "passed").open("w") as file:
        options = {"cwd": tmp_path, "env": {"A": "b"}, "pass_fds": [file.fileno()], "start_new_session": True}
        fork = forked.run(command, typed="typed\n", **options)
        new = subprocess.run(command, input="typed\n", capture_output=True, text=True, check=False, **options)
    assert json.loads(fork.stdout) == json.loads(new.stdout)
    assert (fork.returncode, fork.stderr) == (new.returncode, new.stderr) == (1, "the end\n")


async def test_the_child_of_a_fork_is_a_fork_and_no_server_outlives_its_parent() -> None:
    command = [sys.executable, "-c", PARENT, f"{IS_FORK}; sys.stdout.flush(); sys.stdin.read()"]
    parent = await start_child_async(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert await parent.stdout.readline() == b"True\n"
    (child,) = forked.children_of(parent.pid)
    family = psutil.Process(parent.pid).children(recursive=True)
    child.suspend()
    parent.kill()
    assert await parent.wait() == -signal.SIGKILL
    child.kill()
    await parent.communicate()
    await until(lambda: all(map(has_ended, family)), "end of the fork servers")


def test_other_modules_need_a_new_interpreter(tmp_path: Path) -> None:
    command = [sys.executable, "-c", IS_FORK]
    assert forked.run(command).stdout == "True\n"
    assert forked.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}).stdout == "False\n"


def test_a_failed_start_raises_its_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        start_child([sys.executable, "-c", ""], cwd=tmp_path / "absent")
