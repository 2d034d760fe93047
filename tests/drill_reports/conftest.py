from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.drill_reports.samples import storage_servers
from tests.processes import Storage


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Storage]]:
    with storage_servers(tmp_path_factory.mktemp("stores")) as running:
        yield running
