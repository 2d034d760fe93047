"""A form of the staff pages without the record's version changes nothing: it could overwrite a concurrent change."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest

from tests.support.crm.database import crm
from tests.support.crm.statements import world
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.permissions import Actor, UserRole

FORM = {"content-type": "application/x-www-form-urlencoded"}


@pytest.mark.asyncio
async def test_form_without_a_valid_record_version_is_refused() -> None:
    async with crm() as env:
        account = await env.create("accounts", name="A")
        deal = await env.create("deals", name="D", account_id=str(account["id"]))
        administrator = await env.create("users", full_name="Ada", email="ada@x.example", role="administrator")
        before = await env.pg.sql("SELECT count(*) FROM crm.log")
        async with world(env.database, Actor(UserRole.ADMINISTRATOR, user=administrator["id"])) as pages:
            for version in ("", "²", "1 ", "-1", "9" * 12):
                for target, sent in (
                    (f"/records/deals/{deal['id']}", {"version": version, "name": "E"}),
                    (f"/records/deals/{deal['id']}/delete", {"version": version}),
                    (f"/board/deals/{deal['id']}/move", {"version": version, "to": "won"}),
                ):
                    with pytest.raises(Invalid, match="record version"):
                        await pages.ask("POST", target, urlencode(sent).encode(), headers=FORM)
                item = urlencode({"item": f"{deal['id']}:{version}", "do": "delete"}).encode()
                with pytest.raises(Invalid, match="record version"):
                    await pages.ask("POST", "/records/deals/bulk", item, headers=FORM)
        assert await env.pg.sql("SELECT count(*) FROM crm.log") == before
