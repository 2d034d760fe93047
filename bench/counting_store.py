"""`python -m bench.counting_store storage serve ...`: a storage server that prints a line for each request.

The line is ``request KIND KEY``. A create in a frame stream counts as a request, as it would at a provider.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs, unquote

from threefold.cli.main import run
from threefold.storage.server.engine import Engine
from threefold.storage.server.http import IncomingRequest
from threefold.storage.server.s3_api import App


def _describe(request: IncomingRequest) -> str:
    query, key = parse_qs(request.query), unquote(request.path).lstrip("/").partition("/")[2]
    if "list-type" in query:
        return f"list {query.get('prefix', [''])[0]}"
    return f"{'read' if request.method in {'GET', 'HEAD'} else 'write'} {key}"


def _print_calls(owner: type, method: str, describe: Callable[..., str]) -> None:
    original = getattr(owner, method)

    def counted(self: object, *arguments: Any) -> Any:
        if result := original(self, *arguments):
            print("request", describe(*arguments), flush=True)
        return result

    setattr(owner, method, counted)


if __name__ == "__main__":
    _print_calls(App, "__call__", _describe)
    _print_calls(Engine, "append_new", lambda _bucket, key, *_: f"write {key}")
    run()
