"""For customers, the pages of employees and administrators do not exist, whatever a request contains."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.crm.database import crm, customer
from tests.support.crm.statements import world
from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages import admin, employee

FORM = {"content-type": "application/x-www-form-urlencoded"}


def _routes(router: Any) -> Iterator[tuple[str, str]]:
    """All (method, path) pairs. FastAPI wraps an included router in one route."""
    for route in router.routes:
        if hasattr(route, "methods"):
            yield from ((method, route.path) for method in sorted(route.methods))
        else:
            yield from _routes(getattr(route, "original_router", route))


@pytest.mark.asyncio
async def test_staff_pages_are_not_found_for_customers() -> None:
    routes = [*_routes(employee.router), *_routes(admin.router)]
    assert len(routes) > 50
    async with crm() as env:
        contact = (await env.contact())["id"]
        actor = customer(contact)
        async with env.database.write(actor) as tx:
            case = await cases.open_case(tx, RECORD_TYPES["queries"], {"subject": "My own"})
        before = await env.pg.sql("SELECT count(*) FROM crm.log")
        async with world(env.database, actor) as pages:
            for method, path in routes:
                for kind, record in (("queries", case["id"]), ("contacts", contact)):
                    target = re.sub(r"\{\w+\}", str(record), path.replace("{kind}", kind))
                    sent = None if method == "GET" else b"body=x&name=x&kind=queries&record=" + str(record).encode()
                    with pytest.raises(NotFound):
                        await pages.ask(method, target, sent, headers=FORM if sent else {})
        assert await env.pg.sql("SELECT count(*) FROM crm.log") == before
