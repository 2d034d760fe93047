"""Processes know how much memory they may have, and return what they no longer need."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from threefold.kernel.machine.resources import compute_threads, free_memory_bytes, memory_bytes

_BURST = """
import time, psutil
from threefold.kernel.machine import malloc
malloc._QUIET_INTERVAL_S = 0.05
malloc.return_large_blocks()
blocks = [b"x" * 100_000 for _ in range(500)]
before = psutil.Process().memory_info().rss
del blocks[:-1]  # the last block keeps the heap from shrinking
while psutil.Process().memory_info().rss > before - 40e6:
    time.sleep(0.05)
"""
_ENTRIES = """
import sys, psutil
from threefold.kernel.machine import malloc, resources
resources.memory_bytes = lambda: int(sys.argv[1]) * 10**6
malloc.return_large_blocks()
malloc.return_entries_if_memory_is_short()
entries = [b"x" * 1_000_000 for _ in range(50)]
before = psutil.Process().memory_info().rss
del entries[::2]
print((before - psutil.Process().memory_info().rss) // 10**6)
"""
_LEAN = """
import sys
from threefold.kernel.process import log_format
from threefold.kernel.network import http_client
log_format.configure()
http_client._load()
assert {"structlog", "httpx"} <= sys.modules.keys()
assert not {"pygments", "click", "rich.pretty"} & sys.modules.keys()
import rich.pretty
"""


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        ("0::/", {"memory.max": 9000, "memory.stat": "anon 3000\nfile 5000\nshmem 1000"}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.high": 9000, "a/memory.stat": "anon 4000"}),
        ("4:memory:/docker/x", {"memory/memory.limit_in_bytes": 9000, "memory/memory.stat": "rss 1\ntotal_rss 4000"}),
    ],
    ids=["container", "slice", "version 1"],
)
def test_the_limit_of_a_cgroup_counts_without_its_cached_files(groups, files, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert (memory_bytes(tmp_path), free_memory_bytes(tmp_path), compute_threads(tmp_path)) == (9000, 5000, 2)


def test_a_quiet_process_returns_what_a_burst_has_freed() -> None:
    subprocess.run([sys.executable, "-c", _BURST], check=True, timeout=60)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps freed entries")
@pytest.mark.parametrize(("machine_mb", "returned_mb"), [(1000, 25), (4000, 0)])
def test_a_small_machine_gets_freed_entries_back_immediately(machine_mb: int, returned_mb: int) -> None:
    done = subprocess.run([sys.executable, "-c", _ENTRIES, str(machine_mb)], capture_output=True, check=True)
    assert int(done.stdout) == pytest.approx(returned_mb, abs=3)


def test_the_log_and_the_http_client_load_no_unused_libraries() -> None:
    subprocess.run([sys.executable, "-c", _LEAN], check=True)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has several heaps")
def test_a_server_with_a_captured_log_has_one_heap() -> None:
    program = (
        "import ctypes; from threefold.cli.shared.log_capture import capture_output\n"
        "with capture_output(): pass\n"
        "ctypes.CDLL(None).malloc_stats()"
    )
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr
    assert said.count("Arena ") == 1
