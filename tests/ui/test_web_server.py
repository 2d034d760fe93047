"""A public server is announced only when it accepts connections."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from starlette.applications import Starlette

from threefold.kernel.errors import Refused
from threefold.ui.web.web_server import run_public


def test_a_server_whose_port_is_taken_is_refused_and_not_announced() -> None:
    announced = []

    @asynccontextmanager
    async def serving() -> AsyncIterator[None]:
        announced.append(True)
        yield

    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(Refused, match=f"the shop cannot start at {address}"):
            run_public(Starlette(), address, serving, "the shop")
    assert not announced
