"""The order in which snapshots are listed: `status` and the recovery sheet take the last one as the newest."""

from __future__ import annotations

from datetime import timedelta

from tests.support.storage.stored_data import T0, StoredData
from threefold.kernel.lsn import Lsn


async def test_snapshots_of_one_second_are_listed_oldest_first() -> None:
    data = StoredData()
    for number in range(12):
        await data.snapshot(at=T0 + timedelta(milliseconds=number), start=Lsn(number), stop=Lsn(number + 1), share=0)
    assert list((await data.vault().catalogue()).summaries) == data.snapshots
