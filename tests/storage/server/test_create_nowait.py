"""Creates that the server handles without an asyncio task: same answers and objects as on the regular path."""

from __future__ import annotations

import socket
from contextlib import closing
from datetime import UTC, datetime

import obstore
import pytest

from tests.support.storage.clients import open_obstore
from tests.support.storage.server_process import BUCKET, KEY, SECRET, Launch, StorageProcess
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.clients import connection_pool
from threefold.storage.stores.s3_direct import DirectS3


def _signed(server: StorageProcess, key: str, body: bytes, *, secret: str = SECRET) -> bytes:
    """The bytes of a complete signed request, as the DRaaS server sends it."""
    creates = DirectS3(
        server.endpoint,
        BUCKET,
        region="khi",
        access_key_id=KEY,
        secret_access_key=secret,
        pool=connection_pool(server.endpoint, None),
        clock=SystemClock(),
    )
    return creates._create_head(key, body) + body


def _statuses(server: StorageProcess, *pieces: bytes, answers: int = 1) -> list[int]:
    """Send the pieces one by one over one connection; return the status codes of the responses."""
    with closing(socket.create_connection(("127.0.0.1", server.port), timeout=10)) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for piece in pieces:
            connection.sendall(piece)
        received = b""
        while received.count(b"HTTP/1.1 ") < answers or not received.endswith((b"\r\n\r\n", b"</Error>")):
            data = connection.recv(65536)
            if not data:
                break
            received += data
    return [int(part[:3]) for part in received.split(b"HTTP/1.1 ")[1:]]


def test_created_object_is_readable_and_cannot_be_created_again(launch: Launch) -> None:
    server = launch()
    assert _statuses(server, _signed(server, "log/1/1", b"first")) == [200]
    assert _statuses(server, _signed(server, "log/1/1", b"second")) == [412]
    store = open_obstore(server)
    assert bytes(obstore.get(store, "log/1/1").bytes()) == b"first"
    assert [each["path"] for page in obstore.list(store, "log") for each in page] == ["log/1/1"]


def test_created_objects_survive_kill_9(launch: Launch) -> None:
    server = launch()
    for number in range(50):
        assert _statuses(server, _signed(server, f"log/1/{number}", b"%d" % number)) == [200]
    server.kill()
    server.start()
    store = open_obstore(server)
    assert [bytes(obstore.get(store, f"log/1/{number}").bytes()) for number in range(50)] == [
        b"%d" % number for number in range(50)
    ]


def test_pipelined_creates_are_answered_in_order(launch: Launch) -> None:
    server = launch()
    keys = ("a", "b", "a", "c")
    together = b"".join(_signed(server, key, b"v") for key in keys)
    assert _statuses(server, together, answers=4) == [200, 200, 412, 200]


def test_other_requests_in_a_pipeline_are_answered_in_order(launch: Launch) -> None:
    """An unsigned read between two creates takes the regular path and keeps its position."""
    server = launch()
    read = b"GET /crm-dr/a HTTP/1.1\r\nhost: x\r\n\r\n"
    assert _statuses(server, _signed(server, "a", b"v") + read + _signed(server, "b", b"v"), answers=3) == [
        200,
        403,
        200,
    ]


def test_request_split_at_any_byte_is_one_request(launch: Launch) -> None:
    server = launch()
    length = len(_signed(server, "cut/000", b"some bytes"))
    for at in range(1, length, 7):
        request = _signed(server, f"cut/{at:03}", b"some bytes")
        assert _statuses(server, request[:at], request[at:]) == [200], at
    store = open_obstore(server)
    found = {each["path"] for page in obstore.list(store, "cut") for each in page}
    assert found == {f"cut/{at:03}" for at in range(1, length, 7)}


@pytest.mark.parametrize(
    ("change", "status"),
    [
        (lambda request: request.replace(b"Signature=", b"Signature=0", 1), 403),
        (lambda request: request.replace(b"\r\nx-amz-date", b"\r\nx-amz-meta-not-signed: 1\r\nx-amz-date", 1), 403),
        (lambda request: request[:-1] + b"!", 400),
        (lambda request: request.replace(b"/log/1/1 ", b"/log/1/2 ", 1), 403),
        (lambda request: request.replace(b"if-none-match: *\r\n", b"", 1), 403),
    ],
)
def test_create_with_an_invalid_signature_or_body_stores_nothing(launch: Launch, change: object, status: int) -> None:
    server = launch()
    assert callable(change)
    assert _statuses(server, change(_signed(server, "log/1/1", b"body"))) == [status]
    assert [each for page in obstore.list(open_obstore(server)) for each in page] == []


def test_wrong_secret_is_refused(launch: Launch) -> None:
    server = launch()
    assert _statuses(server, _signed(server, "k", b"v", secret="another one")) == [403]


def test_headers_of_a_create_are_stored(launch: Launch) -> None:
    """A create with further headers, such as a content type, takes the regular path."""
    server = launch()
    store = open_obstore(server)
    obstore.put(store, "described", b"v", mode="create", attributes={"Content-Type": "text/csv"})
    assert obstore.get(store, "described").attributes["Content-Type"] == "text/csv"


def test_missing_bucket_is_not_found(launch: Launch) -> None:
    server = launch(bucket="another")
    assert _statuses(server, _signed(server, "k", b"v")) == [404]


def test_client_that_reads_no_responses_is_throttled(launch: Launch) -> None:
    """The server stops reading from a client that sends thousands of requests without reading; others are served."""
    server = launch()
    with closing(socket.create_connection(("127.0.0.1", server.port), timeout=10)) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(2)
        request = _signed(server, "same", b"v")
        sent = 0
        try:
            while sent < 64 << 20:
                sent += connection.send(request * 50)
        except TimeoutError:
            pass
        assert sent < 64 << 20
        assert _statuses(server, _signed(server, f"other/{datetime.now(UTC):%f}", b"v")) == [200]
