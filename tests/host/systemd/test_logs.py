"""Every line of a server has one format, whichever part of the process wrote it."""

from __future__ import annotations

import json
import re
import signal
from pathlib import Path

import pytest

from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.processes import HANG_S, until
from tests.support.service.command import python, threefold, write_secret
from threefold.cli.shared.log_mode import SERVERS
from threefold.host.up.supervised_child import accepts_connections
from threefold.kernel.process.log_format import FORMATS, read_error

# `storage serve`, with every kind of output in place of serving.
_NOISY = r"""
import ctypes, logging, subprocess, threading, warnings
from threefold.cli import main
from threefold.cli.storage import run as storage
class Broken:
    def __del__(self): raise OSError("from a destructor")
def serve(*_, **__):
    local_secret = "hun" + "ter2"
    warnings.warn("from warnings")
    logging.getLogger("uvicorn.error").error("from uvicorn\nin two lines")
    ctypes.CDLL(None).perror(b"from C")
    subprocess.run("echo from a child >&2", shell=True)
    thread = threading.Thread(target=lambda: {}["from a thread"]); thread.start(); thread.join()
    Broken()
    raise KeyError("from the main thread")
storage.serve_forever = serve
main.run()
"""


@pytest.mark.parametrize("name", ["", "text"])
def test_all_output_becomes_log_lines(name: str, tmp_path: Path) -> None:
    done = python("-c", _NOISY, "storage", "serve", "--data", tmp_path, THREEFOLD_LOG=name)
    assert (done.code, done.stdout) == (1, "")
    for line in done.stderr.splitlines():
        if name:
            assert re.match(r"\d{4}-\S+Z \[(info|warning|error)\] ", line)
        else:
            assert {"timestamp", "level", "event"} <= json.loads(line).keys()
    for source in ("warnings", "uvicorn", "C", "a child", "a thread", "a destructor", "the main thread"):
        assert f"from {source}" in done.stderr
    assert "hunter2" not in done.stderr


@pytest.mark.parametrize("verb", sorted(SERVERS))
def test_the_final_error_is_a_log_line(verb: str) -> None:
    done = threefold(*verb.split(), "--unknown")
    line = json.loads(done.stderr)
    assert (done.code, line["exit_code"], line["level"]) == (2, 2, "error")
    assert "--unknown" in line["event"]


@pytest.mark.parametrize("name", FORMATS)
def test_up_can_read_the_error_of_a_server(name: str) -> None:
    done = threefold("storage", "serve", "--data", "x", "--listen", "it's", THREEFOLD_LOG=name)
    expected = ('invalid address "it\'s": it must be HOST:PORT', "for example 127.0.0.1:9101")
    assert read_error(done.stderr.strip()) == expected


def test_json_output_and_other_commands_are_not_logs(tmp_path: Path) -> None:
    done = threefold("protect", "--json", "--config", tmp_path / "none", THREEFOLD_LOG="text")
    assert json.loads(done.stdout).keys() == {"type", "kind", "error", "hint", "exit_code"}
    assert threefold("snapshot", "--config", tmp_path / "none", THREEFOLD_LOG="json").stderr.startswith("error: ")


@pytest.mark.parametrize("full", [False, True])
async def test_a_separate_stdout_has_the_plain_result_and_a_full_log_stops_nothing(full: bool, tmp_path: Path) -> None:
    keys, address = write_secret(tmp_path / "keys", f"id {'s' * 32}"), f"127.0.0.1:{free_port()}"
    stdout = Path("/dev/full") if full else tmp_path / "stdout"
    options = ["--data", tmp_path / "data", "--credentials", keys, "--listen", address]
    server = Forked(["-m", "threefold", "storage", "serve", *options], stdout=stdout, stderr=Path("/dev/full"))
    try:
        await until(lambda: accepts_connections(address)() or server.poll() is not None, "start")
        server.send_signal(signal.SIGTERM)
        assert server.wait(HANG_S) == 0
    finally:
        server.kill()
    assert full or stdout.read_text() == f"serving {tmp_path / 'data'} on {address}\n"
