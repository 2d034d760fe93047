"""The server's end of the frame stream, byte by byte."""

from __future__ import annotations

import re
import shutil
import socket
from contextlib import suppress
from hashlib import sha256

import obstore
import pytest

from tests.support.storage.clients import open_obstore
from tests.support.storage.server_process import BUCKET, KEY, SECRET
from tests.support.waiting import delay_thread
from threefold.kernel.clock import SystemClock
from threefold.kernel.protocols import frames
from threefold.storage.stores.clients import connection_pool
from threefold.storage.stores.s3_direct import DirectS3


class Client:
    def __init__(self, server, secret=SECRET, bucket=BUCKET, protocol=frames.PROTOCOL):
        http = DirectS3(
            server.endpoint,
            bucket,
            region="r",
            access_key_id=KEY,
            secret_access_key=secret,
            pool=connection_pool(server.endpoint, None),
            clock=SystemClock(),
        )
        request, session_key = http.upgrade_request()
        self.socket = socket.create_connection(("127.0.0.1", server.port), timeout=10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(request.replace(frames.PROTOCOL.encode(), protocol.encode()))
        response = self.socket.recv(4096).decode()
        self.status, self.number = int(response.split()[1]), 0
        self.session = session_key("".join(re.findall(r"nonce: (\w+)", response)))

    def __del__(self):
        self.socket.close()

    def frame(self, key, body):
        tag = frames.tag(self.session, self.number, key.encode(), sha256(body).digest())
        self.number += 1
        return frames.HEAD.pack(len(body), len(key.encode()), tag) + key.encode() + body

    def results(self, data, count=1):
        """The result of each answer; fewer if the server closes the connection."""
        received = b""
        with suppress(ConnectionError):
            self.socket.sendall(data)
            while len(received) < count * frames.ANSWER_BYTES and (more := self.socket.recv(65536)):
                received += more
        return received[frames.TAG_BYTES :: frames.ANSWER_BYTES]


def _objects(server):
    store = open_obstore(server)
    return {
        each["path"]: bytes(obstore.get(store, each["path"]).bytes()) for page in obstore.list(store) for each in page
    }


def test_frames_create_objects_once_and_they_survive_kill_9(launch):
    server = launch()
    client = Client(server)
    objects = {f"log/{number}": b"%d" % number * 9000 for number in range(100)} | {"empty": b""}  # two journal files
    assert client.results(b"".join(client.frame(*each) for each in objects.items()), 101) == b"C" * 101
    again = client.frame("log/1", b"other") + client.frame("new", b"first") + client.frame("new", b"second")
    assert client.results(again, 3) == b"DCD"
    server.kill()
    assert _objects(server.start()) == objects | {"new": b"first"}


def test_a_frame_may_arrive_in_pieces(launch):
    client = Client(launch())
    for at in range(1, 28):
        frame = client.frame(f"k{at:02}", b"body")
        client.socket.sendall(frame[:at])
        delay_thread(0.002)
        assert client.results(frame[at:]) == b"C"


def test_what_http_would_refuse_or_store_as_a_file_is_declined(launch):
    server = launch()
    client = Client(server)
    for key, body in [("", b"v"), ("a\x01", b"v"), ("a\uffff", b"v"), ("k" * 1025, b"v"), ("large", bytes(70_000))]:
        assert client.results(client.frame(key, body)) == b"D"
    assert _objects(server) == {}
    full = Client(launch("full", min_free_bytes=1 << 60))
    assert full.results(full.frame("k", b"v")) == b"D"


def test_a_changed_repeated_or_foreign_frame_closes_the_connection(launch):
    server = launch()
    for at in (0, 6, 22, 25):  # length, tag, key, body
        client = Client(server)
        frame = bytearray(client.frame("key", b"body"))
        frame[at] ^= 1
        assert client.results(frame) == b""
    client = Client(server)
    frame = client.frame("key", b"body")
    assert Client(server).results(frame) == b""
    assert client.results(frame) == b"C"
    obstore.delete(open_obstore(server), "key")
    assert client.results(frame) == b""
    assert _objects(server) == {}


def test_only_a_signed_request_for_a_bucket_and_a_known_protocol_opens_a_stream(launch):
    server = launch()
    for options, status in [({"secret": "other"}, 403), ({"bucket": "other"}, 501), ({"protocol": "other/2"}, 501)]:
        client = Client(server, **options)
        assert client.status == status
        assert client.results(client.frame("k", b"v")) == b""
    assert _objects(server) == {}


@pytest.mark.parametrize("end", ["emptied", "stopped"])
def test_a_server_that_ends_confirms_nothing_more(launch, end):
    server = launch()
    client = Client(server)
    assert client.results(client.frame("a", b"v")) == b"C"
    if end == "emptied":
        shutil.rmtree(server.data_dir, ignore_errors=True)
    else:
        assert server.stop() == (0, "")
    assert client.results(client.frame("b", b"v")) == b""
