"""obstore and boto3 with ordinary settings, against the real server process."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import os
import socket
import ssl
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import obstore
import psutil
import pytest
from botocore.exceptions import ClientError
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from obstore.exceptions import AlreadyExistsError, NotFoundError, PreconditionError

from tests.support.storage.clients import open_boto, open_obstore
from tests.support.storage.server_process import BUCKET, Launch
from tests.support.waiting import HANG_S, delay_thread
from threefold.kernel.errors import Refused
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET
from threefold.storage.server.http import CONNECTIONS_MAX
from threefold.storage.server.s3_api import FREE_FAILURES, HOLD_FIRST_S
from threefold.storage.server.server_process import ServeConfig, serve

ODD_KEYS = ["a b/c+d", "ä/€/😀", "x%2Fy", "tilde~dots..", "q?a=b&c#d", "..."]
SIZES = [0, 1, 8192, 64 << 10, (64 << 10) + 1, 3 << 20]


def code(error: Any) -> tuple[str, int]:
    return error.value.response["Error"]["Code"], error.value.response["ResponseMetadata"]["HTTPStatusCode"]


@pytest.mark.parametrize("size", SIZES)
def test_obstore_reads_back_what_it_stored(launch: Launch, size: int) -> None:
    store, body = open_obstore(launch()), os.urandom(size)
    obstore.put(store, "log/1", body, mode="create", use_multipart=False)
    with pytest.raises(AlreadyExistsError):
        obstore.put(store, "log/1", b"rival", mode="create", use_multipart=False)
    assert bytes(obstore.get(store, "log/1").bytes()) == body
    assert obstore.head(store, "log/1")["size"] == size
    if size > 1:
        assert bytes(obstore.get_range(store, "log/1", start=1, end=size // 2 + 1)) == body[1 : size // 2 + 1]
        suffix = obstore.get(store, "log/1", options={"range": {"suffix": 5}}).bytes()
        assert bytes(suffix) == body[-5:]
    obstore.delete(store, ["log/1", "log/2"])
    with pytest.raises((NotFoundError, FileNotFoundError)):
        obstore.get(store, "log/1")
    obstore.put(store, "log/1", b"again", mode="create")


def test_obstore_conditional_update_needs_the_current_etag(launch: Launch) -> None:
    store = open_obstore(launch())
    first = obstore.put(store, "k", b"1")
    obstore.put(store, "k", b"2", mode={"e_tag": first["e_tag"].strip('"')})
    with pytest.raises(PreconditionError):
        obstore.put(store, "k", b"3", mode={"e_tag": first["e_tag"]})
    assert bytes(obstore.get(store, "k").bytes()) == b"2"


def test_obstore_multipart_upload(launch: Launch, tmp_path: Path) -> None:
    server = launch()
    store, body = open_obstore(server), os.urandom(12 << 20)
    obstore.put(store, "pack", body, use_multipart=True, chunk_size=5 << 20, max_concurrency=3)
    assert bytes(obstore.get(store, "pack").bytes()) == body
    assert (
        bytes(obstore.get_range(store, "pack", start=(5 << 20) - 3, end=(6 << 20) + 7))
        == body[(5 << 20) - 3 : (6 << 20) + 7]
    )
    assert not list((server.data_dir / "uploads").iterdir())


def test_multipart_parts_may_arrive_out_of_order_and_be_replaced(launch: Launch) -> None:
    s3 = open_boto(launch())
    upload = s3.create_multipart_upload(Bucket=BUCKET, Key="m", Metadata={"note": "kept"})["UploadId"]
    named = {}
    for number, body in ((3, b"c" * 10), (1, b"x"), (2, b"b" * 7), (1, b"a" * 5)):
        part = s3.upload_part(Bucket=BUCKET, Key="m", UploadId=upload, PartNumber=number, Body=body)
        named[number] = {"PartNumber": number, "ETag": part["ETag"]}
    with pytest.raises(ClientError) as error:
        s3.complete_multipart_upload(
            Bucket=BUCKET, Key="m", UploadId=upload, MultipartUpload={"Parts": [named[2], named[1]]}
        )
    assert code(error) == ("InvalidPartOrder", 400)
    parts = {"Parts": [named[1], named[2], named[3]]}
    s3.complete_multipart_upload(Bucket=BUCKET, Key="m", UploadId=upload, MultipartUpload=parts)
    got = s3.get_object(Bucket=BUCKET, Key="m")
    assert got["Body"].read() == b"a" * 5 + b"b" * 7 + b"c" * 10
    assert got["Metadata"] == {"note": "kept"}
    with pytest.raises(ClientError) as error:
        s3.upload_part(Bucket=BUCKET, Key="m", UploadId=upload, PartNumber=1, Body=b"late")
    assert code(error) == ("NoSuchUpload", 404)


def test_listings_with_pages_prefixes_and_delimiters(launch: Launch) -> None:
    server = launch()
    store, s3 = open_obstore(server), open_boto(server)
    keys = sorted(
        [f"log/1/{n:04d}" for n in range(25)] + [f"log/2/{n}" for n in range(3)] + [f"odd/{k}" for k in ODD_KEYS]
    )
    for key in keys:
        s3.put_object(Bucket=BUCKET, Key=key, Body=key.encode())
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, PaginationConfig={"PageSize": 7})
    assert [item["Key"] for page in pages for item in page["Contents"]] == keys
    after = s3.list_objects_v2(Bucket=BUCKET, Prefix="log/1/", StartAfter="log/1/0020")
    assert [item["Key"] for item in after["Contents"]] == [f"log/1/{n:04d}" for n in range(21, 25)]
    grouped = s3.list_objects_v2(Bucket=BUCKET, Delimiter="/")
    assert [item["Prefix"] for item in grouped["CommonPrefixes"]] == ["log/", "odd/"]
    for key in keys:
        assert s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() == key.encode()
    listed = [item["path"] for page in obstore.list(store, "log", offset="log/1/0022") for item in page]
    assert listed == ["log/1/0023", "log/1/0024", "log/2/0", "log/2/1", "log/2/2"]
    level = obstore.list_with_delimiter(store, "log")
    assert list(level["common_prefixes"]) == ["log/1", "log/2"]


def test_boto3_buckets_metadata_conditions_and_deletes(launch: Launch) -> None:
    s3 = open_boto(launch())
    s3.create_bucket(Bucket="another", CreateBucketConfiguration={"LocationConstraint": "khi"})
    with pytest.raises(ClientError) as error:
        s3.create_bucket(Bucket="another")
    assert code(error) == ("BucketAlreadyOwnedByYou", 409)
    assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["another", BUCKET]
    s3.head_bucket(Bucket="another")
    put = s3.put_object(
        Bucket=BUCKET, Key="k", Body=b"v", ContentType="text/plain", Metadata={"a": "b"}, IfNoneMatch="*"
    )
    head = s3.head_object(Bucket=BUCKET, Key="k")
    assert (head["ContentType"], head["Metadata"], head["ETag"]) == ("text/plain", {"a": "b"}, put["ETag"])
    with pytest.raises(ClientError) as error:
        s3.put_object(Bucket=BUCKET, Key="k", Body=b"w", IfNoneMatch="*")
    assert code(error) == ("PreconditionFailed", 412)
    for wrong in ("missing-one", "another"):
        with pytest.raises(ClientError) as error:
            s3.get_object(Bucket=wrong, Key="k")
        assert code(error)[1] == 404
    answer = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": "k"}, {"Key": "never"}]})
    assert [item["Key"] for item in answer["Deleted"]] == ["k", "never"]
    with pytest.raises(ClientError) as error:
        s3.get_object(Bucket=BUCKET, Key="k")
    assert code(error) == ("NoSuchKey", 404)


def test_requests_do_not_create_a_missing_bucket(launch: Launch) -> None:
    s3 = open_boto(launch(bucket=""))
    for request in (
        lambda: s3.put_object(Bucket=BUCKET, Key="k", Body=b"v"),
        lambda: s3.get_object(Bucket=BUCKET, Key="k"),
        lambda: s3.list_objects_v2(Bucket=BUCKET),
        lambda: s3.delete_object(Bucket=BUCKET, Key="k"),
        lambda: s3.create_multipart_upload(Bucket=BUCKET, Key="k"),
        lambda: s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": "k"}]}),
    ):
        with pytest.raises(ClientError) as error:
            request()
        assert code(error) == ("NoSuchBucket", 404)


def test_retention_lock_also_binds_the_owner_and_survives_a_restart(launch: Launch) -> None:
    server = launch()
    s3 = open_boto(server)
    until = datetime.now(UTC) + timedelta(days=1)
    locked = {"Bucket": BUCKET, "Key": "pack", "ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": until}
    s3.put_object(Body=b"v" * 100_000, **locked)
    s3.put_object(Body=b"v", **locked | {"Key": "small"})
    for key, body in (("brief-pack", b"v" * 100_000), ("brief-small", b"v")):
        soon = datetime.now(UTC) + timedelta(seconds=6)
        s3.put_object(Body=body, **locked | {"Key": key, "ObjectLockRetainUntilDate": soon})
    server.kill()
    server.start()
    s3 = open_boto(server)
    for key in ("pack", "small"):
        for act in (
            lambda key=key: s3.delete_object(Bucket=BUCKET, Key=key),
            lambda key=key: s3.put_object(Bucket=BUCKET, Key=key, Body=b"w"),
        ):
            with pytest.raises(ClientError) as error:
                act()
            assert code(error) == ("AccessDenied", 403)
        answer = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": key}]})
        assert answer["Errors"][0]["Code"] == "AccessDenied"
        head = s3.head_object(Bucket=BUCKET, Key=key)
        assert head["ObjectLockMode"] == "COMPLIANCE"
        assert abs(head["ObjectLockRetainUntilDate"] - until) < timedelta(seconds=1)
    delay_thread(max(0.0, (soon - datetime.now(UTC)).total_seconds() + 0.1))
    s3.delete_object(Bucket=BUCKET, Key="brief-pack")
    s3.put_object(Bucket=BUCKET, Key="brief-small", Body=b"w")


def test_retention_lock_can_only_be_extended_also_after_a_restart(launch: Launch) -> None:
    server = launch()
    s3 = open_boto(server)
    now = datetime.now(UTC)
    for key, body in (("pack", b"v" * 300_000), ("small", b"v")):
        target = {"Bucket": BUCKET, "Key": key}
        s3.put_object(Body=body, **target)
        with pytest.raises(ClientError) as error:
            s3.get_object_retention(**target)
        assert code(error) == ("NoSuchObjectLockConfiguration", 404)
        for days in (1, 9):
            until = now + timedelta(days=days)
            s3.put_object_retention(Retention={"Mode": "COMPLIANCE", "RetainUntilDate": until}, **target)
    server.kill()
    server.start()
    s3 = open_boto(server)
    for key in ("pack", "small"):
        target = {"Bucket": BUCKET, "Key": key}
        for retention in (
            {"Mode": "GOVERNANCE", "RetainUntilDate": now + timedelta(days=2)},
            {"Mode": "COMPLIANCE", "RetainUntilDate": now + timedelta(days=8)},
            {},
        ):
            with pytest.raises(ClientError):
                s3.put_object_retention(Retention=retention, BypassGovernanceRetention=True, **target)
        with pytest.raises(ClientError) as error:
            s3.delete_object(**target)
        assert code(error) == ("AccessDenied", 403)
        found = s3.get_object_retention(**target)["Retention"]
        assert found["Mode"] == "COMPLIANCE"
        assert abs(found["RetainUntilDate"] - now - timedelta(days=9)) < timedelta(seconds=1)
    with pytest.raises(ClientError) as error:
        s3.put_object_retention(
            Bucket=BUCKET, Key="none", Retention={"Mode": "COMPLIANCE", "RetainUntilDate": now + timedelta(days=1)}
        )
    assert code(error) == ("NoSuchKey", 404)


async def test_one_of_twenty_concurrent_creates_wins(launch: Launch) -> None:
    store = open_obstore(launch())

    async def attempt(number: int, key: str) -> tuple[bytes | None, bytes | None]:
        body = f"writer {number}".encode() * 500
        try:
            await obstore.put_async(store, key, body, mode="create")
        except AlreadyExistsError:
            seen = bytes(await (await obstore.get_async(store, key)).bytes_async())
            return None, seen
        return body, None

    for round_number in range(10):
        answers = await asyncio.gather(*(attempt(number, f"race/{round_number}") for number in range(20)))
        winners = [body for body, _ in answers if body is not None]
        assert len(winners) == 1
        assert all(seen == winners[0] for body, seen in answers if body is None)


def _refusal(client: Any) -> tuple[str, int]:
    with pytest.raises(ClientError) as error:
        client.put_object(Bucket=BUCKET, Key="k", Body=b"v")
    return code(error)


def test_wrong_secret_is_refused_and_delayed(launch: Launch) -> None:
    unauthorized = open_boto(launch(), aws_secret_access_key="guess")
    for _ in range(FREE_FAILURES + 2):
        began = time.monotonic()
        assert _refusal(unauthorized) == ("SignatureDoesNotMatch", 403)
    assert time.monotonic() - began >= 2 * HOLD_FIRST_S


def test_first_failures_and_the_owner_are_not_delayed(launch: Launch, tmp_path: Path) -> None:
    """The server delays one response at most, and that one endlessly."""
    script = tmp_path / "endless.py"
    script.write_text(
        "from tests.support.storage import server_process\n"
        "from threefold.storage.server import s3_api\n"
        "s3_api.HOLD_FIRST_S = s3_api.HOLD_MAX_S = s3_api.EXPIRY_S = 3600\n"
        "s3_api.HELD_MAX = 1\n"
        "server_process.main()\n"
    )
    server = launch(script=str(script))
    unauthorized, owner = open_boto(server, aws_secret_access_key="guess"), open_boto(server)
    for _ in range(FREE_FAILURES):
        assert _refusal(unauthorized) == ("SignatureDoesNotMatch", 403)
    with ThreadPoolExecutor() as pool:
        try:
            attempts = [pool.submit(_refusal, unauthorized) for _ in range(2)]
            (answered,), (delayed,) = wait(attempts, HANG_S, FIRST_COMPLETED)
            assert answered.result() == ("SlowDown", 503)
            with pytest.raises(ClientError) as error:
                owner.get_object(Bucket=BUCKET, Key="k")
            assert code(error) == ("NoSuchKey", 404)
            assert not delayed.done()
        finally:
            server.kill()


def test_nearly_full_disk_refuses_only_puts(launch: Launch) -> None:
    server = launch()
    s3 = open_boto(server)
    s3.put_object(Bucket=BUCKET, Key="k", Body=b"v")
    s3.put_object(Bucket=BUCKET, Key="large", Body=b"v" * 100_000)
    server.stop()
    server.options["min_free_bytes"] = 1 << 60
    server.start()
    s3 = open_boto(server)
    for size in (1, 100_000):
        with pytest.raises(ClientError) as error:
            s3.put_object(Bucket=BUCKET, Key="more", Body=b"v" * size)
        assert code(error) == ("InsufficientStorage", 507)
    assert s3.get_object(Bucket=BUCKET, Key="large")["Body"].read() == b"v" * 100_000
    assert s3.list_objects_v2(Bucket=BUCKET)["KeyCount"] == 2
    s3.delete_object(Bucket=BUCKET, Key="large")
    assert s3.list_objects_v2(Bucket=BUCKET)["KeyCount"] == 1


def test_too_large_object_is_refused(launch: Launch) -> None:
    s3 = open_boto(launch(object_bytes_max=200_000))
    s3.put_object(Bucket=BUCKET, Key="k", Body=b"v" * 200_000)
    with pytest.raises(ClientError) as error:
        s3.put_object(Bucket=BUCKET, Key="l", Body=b"v" * 200_001)
    assert code(error) == ("EntityTooLarge", 400)


def test_too_many_bytes_in_memory_are_answered_with_slow_down(launch: Launch) -> None:
    s3 = open_boto(launch(memory_bytes_max=10_000))
    s3.put_object(Bucket=BUCKET, Key="k", Body=b"v" * 10_000)
    with pytest.raises(ClientError) as error:
        s3.put_object(Bucket=BUCKET, Key="l", Body=b"v" * 10_001)
    assert code(error) == ("SlowDown", 503)


@pytest.mark.parametrize("path", ["/../etc/passwd", f"/{BUCKET}/../../etc/passwd", "//", "/%2e%2e/x", f"/{BUCKET}/%00"])
def test_path_traversal_reaches_no_file(launch: Launch, path: str) -> None:
    from botocore.auth import S3SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    from tests.support.storage.server_process import KEY, SECRET

    server = launch()
    before = sorted(server.data_dir.rglob("*"))
    for method, body in (("PUT", b"x"), ("GET", b"")):
        request = AWSRequest(method, f"{server.endpoint}{path}", data=body)
        S3SigV4Auth(Credentials(KEY, SECRET), "s3", "khi").add_auth(request)
        connection = http.client.HTTPConnection("127.0.0.1", server.port)
        connection.request(method, path, body, dict(request.headers.items()))
        answer = connection.getresponse()
        answer.read()
        # "/bucket/../../etc/passwd" is a valid, if unusual, key of that bucket, as on S3.
        assert answer.status in ((200,) if "/../.." in path else (400, 403, 404, 501))
    assert sorted(server.data_dir.rglob("*")) == before


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GARBAGE\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nhost: a\r\nx: " + b"y" * 40_000, b"431"),
        (b"PUT /b/k HTTP/1.1\r\nhost: a\r\ncontent-length: -5\r\n\r\n", b"400"),
        (b"PUT /b/k HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\ntransfer-encoding: chunked\r\n\r\n", b"400"),
        (b"GET http://a/b HTTP/1.1\r\nhost: a\r\n\r\n", b"400"),
        (b"PUT /b/k HTTP/1.1\r\nhost: a\r\ncontent-length: 999999999999\r\n\r\n", b"403"),
        (b"GET /b/k HTTP/1.1\r\nhost: a\r\n\r\nGET /b/l HTTP/1.1\r\nhost: a\r\n\r\n", b"403"),
    ],
)
def test_malformed_request_is_refused(launch: Launch, sent: bytes, status: bytes) -> None:
    server = launch()
    with socket.create_connection(("127.0.0.1", server.port), timeout=5) as client:
        client.sendall(sent)
        assert client.recv(1000).split(b" ")[1] == status
    open_boto(server).head_bucket(Bucket=BUCKET)


def test_size_of_trailers_is_limited(launch: Launch) -> None:
    """Trailers follow the response to an unauthenticated client. Without a limit they would fill the memory."""
    server = launch()
    with socket.create_connection(("127.0.0.1", server.port), timeout=10) as client:
        client.sendall(b"PUT /b/k HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n0\r\n")
        delay_thread(0.3)
        with pytest.raises(OSError):
            client.sendall(b"".join(b"x-%d: %s\r\n" % (number, b"y" * 1000) for number in range(6000)))


def test_client_that_reads_no_responses_is_throttled(launch: Launch) -> None:
    from botocore.auth import S3SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    from tests.support.storage.server_process import KEY, SECRET

    server = launch()
    open_boto(server).put_object(Bucket=BUCKET, Key="k", Body=b"v" * 60_000)
    request = AWSRequest("GET", f"{server.endpoint}/{BUCKET}/k")
    S3SigV4Auth(Credentials(KEY, SECRET), "s3", "khi").add_auth(request)
    headers = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())
    get_request = f"GET /{BUCKET}/k HTTP/1.1\r\nhost: 127.0.0.1:{server.port}\r\n{headers}\r\n".encode()
    before = psutil.Process(server.process.pid).memory_info().rss
    with socket.socket() as client:
        client.connect(("127.0.0.1", server.port))
        client.settimeout(1)
        with contextlib.suppress(TimeoutError):
            for _ in range(2000):
                client.sendall(get_request)
        client.settimeout(HANG_S)
        assert client.recv(12) == b"HTTP/1.1 200"
        delay_thread(2)
        assert psutil.Process(server.process.pid).memory_info().rss - before < 30 << 20


def test_idle_unauthenticated_connections_do_not_block_the_owner(launch: Launch) -> None:
    server = launch()
    with contextlib.ExitStack() as idle_connections:
        for _ in range(CONNECTIONS_MAX + 20):
            idle_connections.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=5))
        owner = open_boto(server)
        for _ in range(20):
            idle_connections.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=5))
            owner.head_bucket(Bucket=BUCKET)  # on its open connection: the server closes unauthenticated ones first


def test_response_sent_before_the_body_is_read_arrives(launch: Launch) -> None:
    """A connection reset must not discard the response while the client is still sending."""
    server = launch()
    with socket.create_connection(("127.0.0.1", server.port), timeout=10) as client:
        client.sendall(b"PUT /b/k HTTP/1.1\r\nhost: a\r\ncontent-length: 8000000\r\n\r\n")
        delay_thread(0.3)
        for _ in range(8):
            client.sendall(bytes(1_000_000))
        assert client.recv(1000).startswith(b"HTTP/1.1 403")
        while client.recv(10_000):  # then the server closes the connection
            pass


def certificates(folder: Path) -> None:
    """Write a CA certificate, and a certificate for 127.0.0.1 that it signed."""
    now = datetime.now(UTC)

    def make(name: str, issuer: Any, public: Any, signer: Any, *extensions: Any) -> bytes:
        builder = x509.CertificateBuilder().subject_name(name).issuer_name(issuer).public_key(public)
        builder = builder.serial_number(x509.random_serial_number())
        builder = builder.not_valid_before(now - timedelta(days=1)).not_valid_after(now + timedelta(days=1))
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    ca_key, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    ca_name, name = (x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)]) for text in ("test ca", "s1"))
    ca_rules = x509.BasicConstraints(ca=True, path_length=None)
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    (folder / "ca.pem").write_bytes(make(ca_name, ca_name, ca_key.public_key(), ca_key, ca_rules, usage))
    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    (folder / "s1.pem").write_bytes(make(name, ca_name, key.public_key(), ca_key, address))
    (folder / "s1.key").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "s1.example"])
def test_non_loopback_address_requires_tls(tmp_path: Path, host: str) -> None:
    """Without TLS, an attacker on the network could answer "stored" in place of the server."""
    with pytest.raises(Refused):
        serve(ServeConfig(tmp_path, host, 0), environment={ENV_KEY: "k", ENV_SECRET: "s" * 20})
    assert not list(tmp_path.iterdir())


def test_clients_work_over_tls(launch: Launch, tmp_path: Path) -> None:
    certificates(tmp_path)
    server = launch(tls_cert=str(tmp_path / "s1.pem"), tls_key=str(tmp_path / "s1.key"))
    s3 = open_boto(server, verify=str(tmp_path / "ca.pem"))
    for size in SIZES:
        body = os.urandom(size)
        s3.put_object(Bucket=BUCKET, Key="k", Body=body)  # over TLS, boto3 sends chunks with a trailing checksum
        assert s3.get_object(Bucket=BUCKET, Key="k")["Body"].read() == body
    store = open_obstore(server, client_options={"root_certificate": (tmp_path / "ca.pem").read_bytes()})
    obstore.put(store, "o", b"v" * 100_000, mode="create")
    assert bytes(obstore.get(store, "o").bytes()) == b"v" * 100_000
    connection = http.client.HTTPSConnection("127.0.0.1", server.port)
    with pytest.raises(ssl.SSLError):
        connection.request("GET", "/")
