"""The error page and the state of the site hide the system's operation from customers, but not from employees."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from fastapi import FastAPI, Request

from tests.support.crm.services import NO_EDGE
from threefold_crm.crm_services import provide
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.pages.assembly import problem_page


@pytest.mark.parametrize("status", [500, 503])
@pytest.mark.parametrize("role", [None, UserRole.CUSTOMER, UserRole.EMPLOYEE])
def test_only_employees_see_the_details_of_a_server_error(role: UserRole | None, status: int) -> None:
    state = {"ctx": SimpleNamespace(actor=Actor(role))} if role else {}
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"accept", b"text/html")]}
    problem = {"status": status, "detail": "the standby does not answer", "incident": "0123abcd"}
    app = FastAPI()
    provide(app, None, NO_EDGE)
    page = problem_page(Request({**scope, "app": app, "state": state}), problem)
    assert page is not None
    assert [text in bytes(page.body) for text in (b"standby", b"0123abcd")] == [role is UserRole.EMPLOYEE] * 2


@pytest.mark.parametrize(
    "site",
    [
        ServingSite("south", 77),
        ServingSite("south", timeline=77, age_seconds=5, lacking="south has no standby"),
        ServingSite("south", 77, writable=False, deferring=True),
        ServingSite("south", 77, writable=False, read_only="maintenance"),
        ServingSite("south", 77, writable=False, reachable=False),
    ],
)
def test_the_live_event_of_a_customer_has_its_fields_but_no_name_or_epoch(site: ServingSite) -> None:
    event = site.as_event(customer=True)
    assert list(event) == ["state", "words", "line", "writes", "waiting"]
    assert not any(text in str(event) for text in ("south", "77"))
    assert bool(event["line"]) == (site.state != "live")
    assert "south" in site.as_event(customer=False)["words"]
