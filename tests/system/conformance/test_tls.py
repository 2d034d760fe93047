"""A certificate of a private authority is trusted only with ca_file."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from bench.tls import make_certificate

from tests.support.storage import store_servers as servers
from tests.support.storage.store_servers import Server
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT, Unknown


@pytest.fixture
def authority(tmp_path: Path) -> tuple[Path, Path, Path]:
    """The files of the authority's certificate, the server's certificate and the server's key."""
    made = make_certificate(tmp_path / "tls")
    return made.authority, made.certificate, made.key


@pytest.fixture
def secure(authority: tuple[Path, Path, Path]) -> Iterator[Server]:
    with servers.own(tls=authority[1:]) as server:
        yield server


async def test_a_private_authority_is_trusted_only_with_ca_file(
    secure: Server, authority: tuple[Path, Path, Path]
) -> None:
    trusting = open_store(replace(secure.config, ca_file=authority[0]))
    assert await trusting.read("nothing") is ABSENT
    assert isinstance(await open_store(secure.config).read("nothing"), Unknown)
