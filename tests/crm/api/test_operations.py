"""The declarations of the API's operations."""

from __future__ import annotations

import ast
from pathlib import Path

from threefold_crm import api
from threefold_crm.api.api_router import OPERATIONS


def test_every_declared_handler_is_served() -> None:
    """A handler that its module does not list in OPERATIONS would have no route."""
    declared = {
        (f"{api.__name__}.{path.stem}", node.name)
        for path in Path(api.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.AsyncFunctionDef)
        and any(ast.unparse(each).startswith("operation(") for each in node.decorator_list)
    }
    assert declared == {(each.handler.__module__, each.handler.__name__) for each in OPERATIONS}


def test_schemas_keep_their_released_names() -> None:
    names = [name for name in api.document()["components"]["schemas"] if "threefold" in name]
    assert names == ["threefold__crm__api__batches__Listed", "threefold__crm__api__imports__Listed"]


def test_schemas_of_renamed_classes_keep_their_released_names_and_titles() -> None:
    schemas = api.document()["components"]["schemas"]
    names = ["Batch", "Entry", "Fault", "Incident", "Intake", "Queue", "Role", "View", "Watch", "Webhook"]
    assert [schemas[name]["title"] for name in names] == names
