"""Tests `make simulation`: it runs until stopped, and prints how to reproduce the first seed that fails."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys

from tests.system.simulation.soak import check_seed

FIRST = 0
VARIANT = "acknowledges after one store"


def _soak(*options: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "tests.system.simulation.soak", *options]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    )


def test_prints_the_first_failing_seed_and_how_to_reproduce_it() -> None:
    first = next(seed for seed in range(FIRST, FIRST + 150) if check_seed(("any", seed, VARIANT))[-1])
    soak = _soak("--from", str(FIRST), "--jobs", "2", "--variant", VARIANT)
    output, _ = soak.communicate(timeout=300)
    assert soak.returncode == 1
    assert f"seed {first}: Violation" in output
    reproduce = output.split("reproduce: ")[1].splitlines()[0]
    assert f"--seed {first} " in reproduce
    again = _soak(*shlex.split(reproduce)[3:])
    output, _ = again.communicate(timeout=300)
    assert again.returncode == 1
    assert "Violation" in output
    # Only the variant fails with this seed.
    assert check_seed(("any", first))[-1] == ""


def test_runs_until_stopped() -> None:
    soak = _soak("--from", str(FIRST), "--jobs", "1", "--every", "10")
    assert soak.stdout is not None
    for seeds in (10, 20):
        assert soak.stdout.readline().startswith(f"{seeds} seeds, ")
    os.killpg(soak.pid, signal.SIGINT)  # like Ctrl-C, which also reaches the workers
    output, _ = soak.communicate(timeout=60)
    assert soak.returncode == 0
    assert "without a violation" in output
    assert "Traceback" not in output
