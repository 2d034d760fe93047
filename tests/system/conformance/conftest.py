from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import TypeVar

import pytest

from tests.support import conda
from tests.support.line import Line, missing_requirement, office_line
from tests.support.storage import products, sftp_servers
from tests.support.storage import seaweedfs as weed
from tests.support.storage import store_servers as servers
from tests.support.storage.sftp_servers import SftpServer
from tests.support.storage.store_servers import Server

T = TypeVar("T")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests with a server that must be downloaded are slow tests."""
    for item in items:
        if _names(item) & {*products.ALL, "minio", "oldest_python", "newest_python"}:
            item.add_marker(pytest.mark.slow)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Download the servers that the selected tests need in the background."""
    if not session.config.option.collectonly:
        products.prefetch(set().union(*map(_names, session.items)))


def _names(item: pytest.Item) -> set[object]:
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return {*getattr(item, "fixturenames", ()), *(each for each in parameters if isinstance(each, str))}


def pytest_unconfigure() -> None:
    products.cancel_downloads()


def _session(start: Callable[[], AbstractContextManager[T]]) -> Iterator[T]:
    with start() as server:
        yield server


@pytest.fixture(scope="session")
def azurite() -> Iterator[Server]:
    yield from _session(servers.azurite)


@pytest.fixture(scope="session")
def minio() -> Iterator[Server]:
    yield from _session(servers.minio)


@pytest.fixture(scope="session")
def rclone() -> Iterator[Server]:
    yield from _session(servers.rclone)


@pytest.fixture(scope="session")
def own() -> Iterator[Server]:
    yield from _session(servers.own)


@pytest.fixture(scope="session")
def seaweedfs() -> Iterator[Server]:
    yield from _session(weed.seaweedfs)


@pytest.fixture(scope="session")
def real() -> Iterator[Server]:
    """The store that the environment variables name. Tests use it only if they are set."""
    yield from _session(servers.real)


@pytest.fixture(scope="session")
def openssh() -> Iterator[SftpServer]:
    yield from _session(sftp_servers.openssh)


@pytest.fixture(scope="session")
def keeping_sftp() -> Iterator[SftpServer]:
    yield from _session(lambda: sftp_servers.openssh(keeps=True))


@pytest.fixture(scope="session")
def oldest_python() -> Iterator[SftpServer]:
    """threefold-sftp on the oldest Python that it supports."""
    python = conda.installed(conda.OLDEST_PYTHON) / "python"
    yield from _session(lambda: sftp_servers.openssh(keeps=True, python=str(python)))


@pytest.fixture(scope="session")
def newest_python() -> Iterator[SftpServer]:
    python = conda.installed(conda.NEWEST_PYTHON) / "python"
    yield from _session(lambda: sftp_servers.openssh(keeps=True, python=str(python)))


@pytest.fixture(scope="session")
def chrooted() -> Iterator[SftpServer]:
    """OpenSSH as on a rented box: a user with a password, who sees only one folder."""
    yield from _session(lambda: sftp_servers.openssh(chroot=True, password=True))


@pytest.fixture
def line() -> Iterator[Line]:
    if reason := missing_requirement():
        pytest.skip(reason)
    with office_line() as made:
        yield made
