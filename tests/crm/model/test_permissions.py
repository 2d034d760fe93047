"""The permissions of each role, and the API's OpenAPI document compared with the implementation."""

from __future__ import annotations

from itertools import product

import pytest

from threefold.kernel.errors import NotFound
from threefold_crm.api import document
from threefold_crm.api.api_router import OPERATIONS
from threefold_crm.api.params import COMPARED
from threefold_crm.model import list_query, permissions
from threefold_crm.model.crm_errors import Forbidden, Invalid
from threefold_crm.model.permissions import Access, Actor, Permission, UserRole, access_for
from threefold_crm.model.record_types import COMMON_FIELDS, RECORD_TYPES, FieldType, RecordType

CUSTOMER = Actor(UserRole.CUSTOMER)
SAMPLE = {
    FieldType.TEXT: "x",
    FieldType.LONG: "x",
    FieldType.EMAIL: "a@b.example",
    FieldType.INTEGER: "1",
    FieldType.CENTS: "1",
    FieldType.BOOLEAN: "true",
    FieldType.ID: "0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11",
    FieldType.PHONES: "0171 3920012",
    FieldType.IDS: "0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11",
    FieldType.TIME: "2026-11-24T15:18:08Z",
    FieldType.DATE: "2026-11-24",
}
ALL_COMPARED = sorted({by for several in COMPARED.values() for by in several})


def test_customers_receive_not_found_instead_of_forbidden() -> None:
    kinds = ("", *RECORD_TYPES)
    verdicts = {access_for(UserRole.CUSTOMER, operation, kind) for operation, kind in product(Permission, kinds)}
    assert verdicts == {Access.ALLOWED, Access.HIDDEN}


def test_the_permissions_of_customers() -> None:
    allowed = {
        (operation.value, kind)
        for operation, kind in product(Permission, ("", *RECORD_TYPES))
        if permissions.allows(CUSTOMER, operation, kind)
    }
    assert allowed == {
        *(("read", kind) for kind in ("contacts", "queries", "requests", "interactions", "products", "prices")),
        *(("create", kind) for kind in ("queries", "requests", "interactions")),
        *((what, kind) for what in ("answer", "rate", "attach") for kind in ("queries", "requests")),
        *((what, "") for what in ("search", "self", "attach")),
    }


def test_employees_have_all_permissions_except_the_administrators() -> None:
    employee = Actor(UserRole.EMPLOYEE)
    assert permissions.allows(employee, Permission.CHANGE, "deals")
    assert permissions.allows(employee, Permission.READ, "users")
    for kind in ("users", "teams", "policies"):
        for operation in (Permission.CREATE, Permission.CHANGE, Permission.DELETE, Permission.BULK):
            with pytest.raises(Forbidden):
                permissions.check(employee, operation, kind)
    for operation in (Permission.ERASE, Permission.ADMINISTER):
        with pytest.raises(Forbidden):
            permissions.check(employee, operation)
    with pytest.raises(NotFound):
        permissions.check(CUSTOMER, Permission.CHANGE, "queries")


@pytest.mark.parametrize("kind", RECORD_TYPES.values(), ids=lambda kind: kind.name)
def test_the_api_document_lists_exactly_the_available_filters(kind: RecordType) -> None:
    listing = document()["paths"][f"/api/v1/{kind.name}"]["get"]["parameters"]
    filters = next(one for one in listing if one.get("name") == "filter")["schema"]["properties"]
    for field in (*COMMON_FIELDS, *kind.fields):
        value = field.choices[0] if field.choices else SAMPLE[field.type]
        for by in ALL_COMPARED:
            try:
                list_query.parse(kind, [(field.name + by, value)])
                accepted = True
            except Invalid:
                accepted = False
            assert accepted == (field.name + by in filters), field.name + by
        assert list_query.parse(kind, [(f"{field.name}.empty", "true")]).filters
        assert f"{field.name}.empty" in filters
    sorts = next(one for one in listing if one.get("name") == "sort")["schema"]["enum"]
    for field in (*COMMON_FIELDS, *kind.fields):
        assert (field.name in sorts) == (list_query.unsortable(kind, field.name) == "")


def test_every_operation_documents_its_permission_and_responses() -> None:
    api_document = document()
    names = [operation.name for operation in OPERATIONS]
    assert len(names) == len(set(names))
    open_to_all = [operation.name for operation in OPERATIONS if operation.needs is None]
    assert open_to_all == ["openapi"]
    for path, item in api_document["paths"].items():
        for method, operation in item.items():
            assert operation["summary"], (method, path)
            assert any(status.startswith("2") for status in operation["responses"]), (method, path)
            if operation["operationId"] == "openapi":
                continue
            assert {"400", "401", "403", "404", "422", "429", "503"} <= operation["responses"].keys(), (method, path)
            parameters = {one.get("$ref", "").rpartition("/")[2] for one in operation["parameters"]}
            if method in ("patch", "delete") or method == "post":
                assert "Idempotency-Key" in parameters or operation["operationId"] == "runImport", (method, path)
            if method == "patch":
                assert "If-Match" in parameters, (method, path)
                assert {"412", "428"} <= operation["responses"].keys()
