"""A store that is emptied during a take-over does not shorten the log."""

from contextlib import nullcontext

import pytest

from tests.support.storage.joint_membership import FORMAT, _JointMembership
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum.kept_data import check_stores_kept_data


@pytest.mark.parametrize(
    ("heard", "silent", "refusal"),
    [("S2 S3", "S1", ""), ("S1 S2", "S3", "S1 lost its data"), ("S1 S3", "S1", "S1 does not answer")],
)
async def test_each_store_that_answered_has_to_show_that_it_has_kept_its_data(heard, silent, refusal) -> None:
    stores = _JointMembership().stores
    stores["S1"].objects.clear()
    stores[silent].silent = True
    with pytest.raises(Unavailable, match=refusal) if refusal else nullcontext():
        await check_stores_kept_data(stores, dict.fromkeys(("S1", "S2", "S3"), FORMAT.incarnation), heard.split())
