"""Query parameters: the API refuses an invalid value, a page treats it as missing."""

from __future__ import annotations

from datetime import date
from typing import Any
from uuid import UUID

import pytest
from pydantic import TypeAdapter

from threefold_crm.api import about_operations, params, request_parsing
from threefold_crm.api.operation_types import Param
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.pages import query_parameters

ID = "0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11"


def test_missing_parameters_have_their_defaults() -> None:
    assert request_parsing.query([("limit", "7")], [params.LIMIT, params.AFTER]) == {"limit": 7, "after": None}
    assert request_parsing.query([("q", "x")], [about_operations.Q, about_operations.SEARCH_LIMIT]) == {
        "q": "x",
        "limit": 20,
    }


@pytest.mark.parametrize(
    ("param", "text"),
    [
        *((params.LIMIT, text) for text in ("0", "201", "", "x", "+5", " 5", "5.0", "1_0", "٣")),
        *((params.DELETED, text) for text in ("1", "yes", "True", "")),
        (params.AS_OF, "2026-11-24"),
        (params.NAME, " "),
        (params.NAME, "x" * 201),
        (about_operations.Q, "x" * 201),
        (Param("choice", "", params.choice("a", "b")), "c"),
    ],
)
def test_the_api_names_an_invalid_parameter(param: Param, text: str) -> None:
    with pytest.raises(Invalid) as refused:
        request_parsing.query([(param.name, text)], [param])
    assert list(refused.value.fields) == [param.name]


def test_unknown_repeated_and_missing_parameters_are_errors() -> None:
    with pytest.raises(Invalid) as refused:
        request_parsing.query([("limit", "1"), ("limit", "2"), ("x", "")], [about_operations.Q, params.LIMIT])
    assert set(refused.value.fields) == {"q", "limit", "x"}


@pytest.mark.parametrize(
    ("shape", "text", "value"),
    [
        (query_parameters.OptionalId, ID, UUID(ID)),
        (query_parameters.OptionalId, UUID(ID).hex, None),
        (query_parameters.OptionalId, "", None),
        (query_parameters.OptionalDay, "2026-11-24", date(2026, 11, 24)),
        (query_parameters.OptionalDay, "2026-11-31", None),
        (query_parameters.OptionalDay, "9999-12-31", None),
        (query_parameters.OptionalNumber, "12", 12),
        (query_parameters.OptionalNumber, "-1", None),
        (query_parameters.OptionalNumber, "1" * 10, None),
        (query_parameters.Flag, "true", True),
        (query_parameters.Flag, "1", False),
    ],
)
def test_a_page_ignores_an_invalid_parameter(shape: Any, text: str, value: Any) -> None:
    assert TypeAdapter(shape).validate_python(text) == value
