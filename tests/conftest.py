"""Settings for all tests: files in memory, few and reproducible random examples, and cached key derivations."""

import atexit
import gc
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support import certificates, conda, forked, key_derivation, page_caches, shared_memory

pytest_plugins = [
    f"tests.support.{name}"
    for name in ("selection", "quickest", "whole_files", "ci_rules", "time_limit", "virtual_time")
]

_IN_MEMORY = "/dev/shm"
_ATTEMPTS = "THREEFOLD_ATTEMPTS_DIR"
_ROOM = 6 * 2**30
_SLOW_FIRST = (
    "system",
    "protect",
    "recover",
    "features",
    "crm",
    "upkeep",
    "health",
    "postgres",
    "host",
    "project",
    "storage",
)

# `make soak` uses the second profile: new examples each time, and more of them.
_NO_DEADLINE = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("quick", _NO_DEADLINE, derandomize=True, max_examples=25, database=None)
settings.register_profile("soak", _NO_DEADLINE, max_examples=1000)
settings.load_profile("quick")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Modules and test items live until the end of the run, so the garbage collector need not visit them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis parses all loaded modules for constants to try. That takes seconds, and changes the examples."""
    if not config.getoption("hypothesis_profile"):
        providers._get_local_constants = lambda: providers._local_constants


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The folders with slow files run first, so that no worker is left with one at the end."""
    rank = {f"tests/{folder}": place for place, folder in enumerate(_SLOW_FIRST)}
    items.sort(key=lambda item: rank.get("/".join(item.nodeid.split("/")[:2]), len(rank)))


def _has_room() -> bool:
    if not os.access(_IN_MEMORY, os.W_OK):
        return False
    return min(shutil.disk_usage(_IN_MEMORY).free, psutil.virtual_memory().available) >= _ROOM


# readline exports the width 80 to child processes, whose messages would then be wrapped.
os.environ["COLUMNS"] = ""

# The tests create and remove thousands of data folders, which is slow on a disk. Child processes inherit the setting.
if "TMPDIR" not in os.environ and _has_room():
    os.environ["TMPDIR"] = tempfile.tempdir = _IN_MEMORY

# The main process of pytest creates the folder, and its workers inherit the variables.
if key_derivation.RUN_FOLDER not in os.environ:
    _run_folder = os.environ[key_derivation.RUN_FOLDER] = tempfile.mkdtemp(prefix="tf-run-")
    atexit.register(shutil.rmtree, _run_folder, ignore_errors=True)
    atexit.register(shared_memory.remove_left_segments, time.time())
    os.environ[_ATTEMPTS] = _run_folder  # for the processes of fixtures that outlive a test
    certificates.trust_one_authority(Path(_run_folder))
key_derivation.install()
page_caches.install()
forked.install()


@pytest.fixture(autouse=True)
def _own_variables() -> Iterator[None]:
    """The product sets environment variables, such as a store's key. The next test must not find them."""
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys() - {"PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    os.environ.update(before)


@pytest.fixture(autouse=True)
def _free_line() -> None:
    """A process remembers its line's delay and rate for a while, which must not lengthen the next test's limits."""
    if module := sys.modules.get("threefold.storage.stores.connection_observer"):
        vars(module.CONNECTIONS).update(vars(module.ConnectionObserver()))
    if module := sys.modules.get("threefold.storage.stores.downlink"):
        vars(module.DOWNLINK).update(vars(module.Downlink()))


@pytest.fixture(autouse=True)
def _own_attempts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Tests reuse ports, so each has its own record of the attempts to connect. Its processes inherit the variable."""
    with tempfile.TemporaryDirectory(dir=os.environ[key_derivation.RUN_FOLDER], ignore_cleanup_errors=True) as folder:
        monkeypatch.setenv(_ATTEMPTS, folder)
        yield
    if module := sys.modules.get("threefold.storage.stores.sftp.ssh_login"):
        module._experiences.clear()


@pytest.fixture
def quick_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fast key derivation, for tests in which no other process opens the wrapped keys."""
    monkeypatch.setattr(key_derivation.CachedScrypt, "quick", True)


@pytest.fixture
def earlier_postgresql_15(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes version 15 an earlier release than Debian's, and one that pg_upgrade of the wheel's 18 accepts."""
    from tests.support.postgres.cluster import path_entry  # slow to import

    monkeypatch.setenv("PATH", path_entry(conda.installed(conda.EARLIER_POSTGRESQL_15)), prepend=os.pathsep)
