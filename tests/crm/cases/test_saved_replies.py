"""Saved replies that two employees change. The browser test of e-mail covers their pages."""

from __future__ import annotations

import pytest

from tests.support.crm.database import EMPLOYEE, crm
from threefold_crm.cases import saved_replies
from threefold_crm.model.crm_errors import Invalid, Stale


async def test_a_saved_reply_is_not_overwritten_unseen() -> None:
    async with crm() as desk, desk.database.write(EMPLOYEE) as tx:
        await saved_replies.save(tx, {"name": "Thanks", "body": "First"})
        id_ = (await saved_replies.names(tx.connection))[0]["id"]
        await saved_replies.save(tx, {"name": "Thanks", "body": "Second"}, id_, 1)
        with pytest.raises(Stale):
            await saved_replies.save(tx, {"name": "Thanks", "body": "Third"}, id_, 1)
        with pytest.raises(Stale):
            await saved_replies.delete(tx, id_, 1)
        for name, body in (("THANKS", "x"), (" ", "x"), ("New", "\0"), ("New", "x" * 10_001)):
            with pytest.raises(Invalid):
                await saved_replies.save(tx, {"name": name, "body": body})
        assert (await saved_replies.get(tx.connection, id_))["body"] == "Second"
