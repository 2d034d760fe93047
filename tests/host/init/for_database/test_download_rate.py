"""`init` measures the line from the stores, with real servers behind a router."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from tests.support.line import missing_requirement, office_line
from tests.support.ports import free_port
from tests.support.storage.sftp_servers import openssh
from tests.support.storage.store_servers import own
from threefold.host.init.for_database.download_rate import measure_download
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.open_store import open_store

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())


@pytest.fixture
def bucket():
    with own() as running:
        yield running


@pytest.mark.parametrize("down_mbit", [2, 40])
async def test_the_rate_is_that_of_the_downlink_and_little_is_uploaded(bucket, down_mbit: int) -> None:
    async with AsyncExitStack() as stack:
        line, ssh = stack.enter_context(office_line()), stack.enter_context(openssh())
        line.down.shape(down_mbit)
        line.up.shape(8)
        behind_line = replace(bucket.config, endpoint=line.through(bucket.config.endpoint))
        refusing = replace(bucket.config, endpoint=f"http://127.0.0.1:{free_port()}")
        stores = [open_store(each) for each in (behind_line, ssh.via(ssh.marked(), host=line.address), refusing)]
        for store in stores:
            stack.push_async_callback(store.close)

        measured_mbit = await measure_download(stores, SystemClock()) * 8 / 1e6

        assert down_mbit / 4 < measured_mbit < down_mbit * 1.5  # a busy machine reads more slowly
        assert line.up.sent_bytes() < 2 * 10**6
        assert [(await store.list("probe")).objects for store in stores[:2]] == [(), ()]


async def test_without_a_store_the_rate_is_unknown() -> None:
    assert await measure_download([], SystemClock()) == 0
