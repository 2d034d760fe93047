"""The customer beside an issue, and the count of set-aside mail in the queue."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg

from tests.support.crm.database import crm
from tests.support.crm.set_aside import SET_ASIDE_SQL
from tests.support.crm.statements import world
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.pages.rendering import ENVIRONMENT
from threefold_crm.sql.migrate import crm_set, migrate

ADA = Actor(UserRole.ADMINISTRATOR, user=uuid4(), device=uuid4(), name="Ada")


def test_do_not_contact_replaces_the_other_badges() -> None:
    def badges(**contact: bool) -> list[str]:
        html = ENVIRONMENT.get_template("parts.html").module.consent_badges({"do_not_contact": False, **contact})
        return re.findall(r">(\w[^<]*)<", html)

    assert badges() == []
    assert badges(no_calls=True, no_advertising=True) == ["No calls", "No advertising"]
    assert badges(no_calls=True, no_advertising=True, do_not_contact=True) == ["Do not contact"]


async def test_the_queue_counts_set_aside_mail_and_an_issue_shows_its_customer(tmp_path: Path) -> None:
    async with crm() as env:
        with psycopg.connect(env.pg.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        await env.create("users", id=ADA.user, full_name="Ada", email="ada@example.com", role="administrator")
        async with world(env.database, ADA) as pages:

            async def part(path: str, target: str) -> str:
                return (await pages.ask("GET", path, headers={"hx-request": "true", "hx-target": target})).body.decode()

            assert "set aside" not in await part("/queue", "queue-rows")
            await env.pg.sql(SET_ASIDE_SQL)
            queue = await part("/queue", "queue-rows")
            assert "1 e-mail was set aside" in queue
            assert "All issues are answered" not in queue

            account = (await env.create("accounts", name="<Nordwind>"))["id"]
            phones = {"phone": "+49 (0)30 123456", "other_phones": ["0171 555555"]}
            contact = (await env.create("contacts", full_name="Maria", account_id=account, **phones))["id"]

            async def issue(kind: str, subject: str, /, **more: Any) -> str:
                row = await env.create(kind, subject=subject, **{"contact_id": contact, **more})
                return f"/records/{kind}/{row['id']}"

            this = await issue("requests", "This", kind="repair")
            await issue("queries", "Ended", status="closed")
            await issue("queries", "Foreign", contact_id=(await env.contact())["id"])
            card = await part(this, "record-customer")
            for text in ("&lt;Nordwind&gt;", "tel:+4930123456", "tel:0171555555", "No e-mail address", "No other open"):
                assert text in card

            await issue("queries", "Other 1")
            await issue("queries", "Other 2", status="waiting")
            await issue("requests", "Other 3", kind="repair")
            assert "the latest" not in await part(this, "record-customer")
            await issue("queries", "Other 4")
            card = await part(this, "record-customer")
            assert (re.findall(r"Other (\d)", card), "the latest 3" in card) == (["4", "3", "2"], True)

            await env.pg.sql(f"UPDATE crm.contacts SET deleted_at = now() WHERE id = '{contact}'")
            card = await part(this, "record-customer")
            assert ("in the recycle bin" in card, "tel:" in card) == (True, False)
            async with env.database.write(ADA) as tx:
                await erasure.erase(tx, contact, "", ErasureLedger(tmp_path / "ledger"))
            card = await part(this, "record-customer")
            assert ("data was erased" in card, "mailto:" in card) == (True, False)
