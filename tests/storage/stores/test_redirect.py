"""Redirects, wrong regions and wrong clocks, which the client library reports only as a refusal."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from threefold.kernel.network.http_client import Response
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.redirect import target
from threefold.storage.stores.store import ABSENT, CreateResult, ObjectStore, Unknown

Serve = Callable[..., int]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Start a server that replies to every request in the same way, and return its port."""
    servers: list[ThreadingHTTPServer] = []

    def start(status: int, code: str = "", *, only_signed: bool = False, **headers: str) -> int:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def answer(self) -> None:
                self.rfile.read(int(self.headers.get("content-length", 0)))
                refused = only_signed and "authorization" not in self.headers
                found, word = (403, "AccessDenied") if refused else (status, code)
                self.send_response(found)
                for name, value in headers.items():
                    self.send_header(name.replace("_", "-"), value.replace("{path}", self.path))
                body = f"<Error><Code>{word}</Code></Error>".encode()
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_PUT = answer  # noqa: N815

            def log_message(self, *_args: Any) -> None:
                """Log nothing."""

        servers.append(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=servers[-1].serve_forever, daemon=True).start()
        return servers[-1].server_port

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


def _store(port: int) -> ObjectStore:
    return open_store(
        StoreConfig("S1", "s3://bkt/p", f"http://127.0.0.1:{port}", access_key_id="AKID", secret_access_key="hush")
    )


@pytest.mark.parametrize("status", [302, 307])
async def test_a_temporary_redirect_is_followed_with_a_signature(serve: Serve, status: int) -> None:
    absent = serve(404, "NoSuchKey", only_signed=True)
    existing = serve(412, "PreconditionFailed", only_signed=True)
    assert await _store(serve(status, location=f"http://127.0.0.1:{absent}{{path}}")).read("k") is ABSENT
    store = _store(serve(status, location=f"http://127.0.0.1:{existing}{{path}}"))
    assert await store.create("k", b"x") is CreateResult.EXISTS
    assert await store.create("k", b"x") is CreateResult.EXISTS


@pytest.mark.parametrize(
    ("status", "code", "headers", "hint"),
    [
        (301, "PermanentRedirect", {"x_amz_bucket_region": "eu-south-7"}, 'region = "eu-south-7"'),
        (400, "AuthorizationHeaderMalformed", {"x_amz_bucket_region": "eu-south-7"}, 'region = "eu-south-7"'),
        (308, "", {"location": "https://127.0.0.1:1{path}"}, 'endpoint = "https://127.0.0.1:1"'),
        (307, "", {"location": "http://127.0.0.1:1/login"}, "endpoint"),
        (307, "", {"location": "http://[nonsense"}, "endpoint"),
        (403, "RequestTimeTooSkewed", {}, "and the store's 20"),
        (403, "AccessDenied", {}, "permission"),
    ],
)
async def test_the_hint_names_the_wrong_setting(
    serve: Serve, status: int, code: str, headers: dict[str, str], hint: str
) -> None:
    store = _store(serve(status, code, **headers))
    for answer in (await store.read("k"), await store.create("k", b"x"), await store.read("k")):
        assert isinstance(answer, Unknown)
        assert hint in answer.hint


@pytest.mark.parametrize(
    ("location", "endpoint"),
    [
        ("https://bkt.s3.eu-south-7.amazonaws.com/?list-type=2", "https://s3.eu-south-7.amazonaws.com"),
        ("https://s3.eu-south-7.amazonaws.com/bkt/k", "https://s3.eu-south-7.amazonaws.com"),
        ("/bkt/k", "https://s3.example"),
        ("https://login.example/?next=/bkt/k", ""),
        ("https://s3.example/bkt2/k", ""),
    ],
)
def test_the_endpoint_is_derived_from_the_redirect(location: str, endpoint: str) -> None:
    assert target(Response(307, headers={"location": location}), "https://s3.example/bkt/", "bkt") == endpoint
