"""Conditional requests: ETags that a proxy changed are recognised, and older versions are refused."""

from __future__ import annotations

import pytest
from fastapi import Request
from starlette.exceptions import HTTPException

from threefold.kernel.errors import BadInput
from threefold_crm.api import replies


def request(name: str, *values: str) -> Request:
    return Request({"type": "http", "headers": [(name.encode(), value.encode()) for value in values]})


async def based_on(*values: str, current: int = 3) -> int:
    async def read() -> int:
        return current

    return await replies.require_if_match(request("if-match", *values)).version(read)


@pytest.mark.parametrize(
    "sent", ['"3"', 'W/"3"', ' W/"3" ', '"3-gzip"', 'W/"3-br"', '"3--gzip"', '"1", W/"3"', '"3","9"', "*"]
)
async def test_a_change_based_on_the_current_version_passes(sent: str) -> None:
    assert await based_on(sent) == 3


@pytest.mark.parametrize("sent", ['"2"', 'W/"2"', '"1", "2"', '"99999999999"', '"33"'])
async def test_a_change_based_on_another_version_fails(sent: str) -> None:
    assert await based_on(sent) != 3


async def test_several_header_lines_are_one_list() -> None:
    assert await based_on('"1"', '"3"') == 3


@pytest.mark.parametrize("sent", ["", "3", '"x"', '"3', '""', '"3" "4"', '*, "3"'])
def test_invalid_and_missing_etags_are_refused(sent: str) -> None:
    with pytest.raises(BadInput, match="an ETag like"):
        replies.require_if_match(request("if-match", sent))
    with pytest.raises(HTTPException) as caught:
        replies.require_if_match(request("accept", "*/*"))
    assert caught.value.status_code == 428


def test_if_none_match_supports_weak_tags_lists_and_wildcards() -> None:
    for sent in ('"3"', 'W/"3"', '"1", W/"3"', "*", '"3-gzip"'):
        assert replies.unchanged(request("if-none-match", sent), '"3"')
    for sent in ('"4"', 'W/"33"', "3", ""):
        assert not replies.unchanged(request("if-none-match", sent), '"3"')
    assert not replies.unchanged(request("accept", "*/*"), '"3"')
