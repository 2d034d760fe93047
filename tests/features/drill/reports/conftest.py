from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.processes import Storage
from tests.support.sites.drill_reports import storage_servers


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Storage]]:
    with storage_servers(tmp_path_factory.mktemp("stores")) as running:
        yield running
