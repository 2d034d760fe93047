"""The check after a take-over that no store has lost its data meanwhile."""

from contextlib import nullcontext

import pytest

from tests.support.storage.joint_membership import FORMAT, _JointMembership
from threefold.engine.protect.log_init import check_stores_kept_data
from threefold.kernel.errors import Unavailable


@pytest.mark.parametrize(
    ("silent", "emptied", "refusal"), [("S3", "", ""), ("S3", "S1", "S1 lost"), ("S1 S3", "S1", "too few stores")]
)
async def test_two_stores_have_to_show_that_they_have_kept_their_data(silent, emptied, refusal) -> None:
    stores = _JointMembership().stores
    for name in silent.split():
        stores[name].silent = True
    for name in emptied.split():
        stores[name].objects.clear()
    with pytest.raises(Unavailable, match=refusal) if refusal else nullcontext():
        await check_stores_kept_data(stores, dict.fromkeys(("S1", "S2", "S3"), FORMAT.incarnation))
