"""The room on the disks of a real primary."""

import os
from unittest.mock import Mock

import pytest

from tests.support.full_disk import fill
from tests.support.postgres.cluster import cluster, small_disk
from threefold.health.checks.disks import check_primary
from threefold.postgres.binaries import account


@pytest.mark.slow
async def test_a_full_disk_of_a_tablespace_is_a_finding():
    with small_disk(4) as disk:
        os.chown(disk, account().uid, account().gid)
        async with cluster(18) as primary:
            await primary.sql(f"CREATE TABLESPACE small LOCATION '{disk}'")
            context = Mock(primary=lambda: Mock(dsn=primary.dsn()), timeout_s=60)
            assert await check_primary(context) == []
            fill(disk)
            (found,) = await check_primary(context)
    assert found.id == "primary-disk"
    assert str(disk) in found.cause
