"""Which errors prove that an object exists or is absent. The errors come over a real connection, so that a new version
of obstore with other messages fails these tests."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from threefold.storage.stores.failures import failure_of
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import ABSENT, CreateResult, ListedObject, ObjectStore, Page, Unknown


@pytest.fixture
def server() -> Iterator[FaultProxy]:
    with FaultProxy() as proxy:
        yield proxy


def _s3(port: int) -> ObjectStore:
    endpoint = f"http://127.0.0.1:{port}"
    return open_store(
        StoreConfig("S1", "s3://bkt/p", endpoint, access_key_id="AKID", secret_access_key="hush", log_timeout=60)
    )


def _gs(port: int) -> ObjectStore:
    account = {"gcs_base_url": f"http://127.0.0.1:{port}", "disable_oauth": True}
    account |= {"client_email": "", "private_key": "", "private_key_id": ""}
    endpoint = f"http://127.0.0.1:{port}"
    return open_store(StoreConfig("S2", "gs://bkt/p", endpoint, secret_access_key=json.dumps(account), log_timeout=60))


def _az(port: int) -> ObjectStore:
    endpoint = f"http://127.0.0.1:{port}/acc"
    return open_store(
        StoreConfig("S3", "az://bkt/p", endpoint, access_key_id="acc", secret_access_key="aGFzaA==", log_timeout=60)
    )


_REPLIES = [
    (_s3, 412, "PreconditionFailed", CreateResult.EXISTS, None),
    (_s3, 409, "ConditionalRequestConflict", None, None),
    (_s3, 409, "", None, None),
    (_s3, 404, "NoSuchKey", None, ABSENT),
    (_s3, 404, "NoSuchBucket", None, None),
    (_s3, 404, "", None, None),
    (_s3, 416, "InvalidRange", None, b""),
    (_s3, 429, "SlowDown", None, None),
    (_gs, 412, "PreconditionFailed", CreateResult.EXISTS, None),
    (_gs, 404, "NoSuchKey", None, ABSENT),
    (_gs, 404, "NoSuchBucket", None, None),
    (_gs, 429, "SlowDown", None, None),
    (_az, 409, "BlobAlreadyExists", CreateResult.EXISTS, None),
    (_az, 409, "ContainerBeingDeleted", None, None),
    (_az, 404, "BlobNotFound", None, ABSENT),
    (_az, 404, "ContainerNotFound", None, None),
]


@pytest.mark.parametrize(("client", "status", "code", "to_create", "to_read"), _REPLIES)
async def test_only_unambiguous_replies_are_definite(
    server: FaultProxy,
    client: Callable[[int], ObjectStore],
    status: int,
    code: str,
    to_create: object,
    to_read: object,
) -> None:
    """``None`` in the table means Unknown."""
    server.do(Fault.ANSWER, status=status, code=code)
    store = client(server.port)
    for answer, wanted in (
        (await store.create("k", b"x"), to_create),
        (await store.read("k", start=7, length=3), to_read),
    ):
        if wanted is None:
            assert isinstance(answer, Unknown)
            assert answer.reason == f"{store.name} answered {status} {code}".rstrip()
        else:
            assert answer == wanted
    assert isinstance(await store.list("k"), Unknown)


async def test_listings_of_servers_that_do_not_sort_or_support_start_after(server: FaultProxy) -> None:
    """S3 directory buckets do not sort, and some servers ignore start-after."""
    numbers = [*range(300, 100, -1), 1, 8, 2]  # more than the client returns in one batch
    item = "<Contents><Key>p/log/{}</Key><Size>{}</Size><LastModified>2026-11-01T00:00:00Z</LastModified></Contents>"
    items = "".join(item.format(number, number) for number in numbers)
    listing = f"<ListBucketResult><IsTruncated>false</IsTruncated>{items}</ListBucketResult>"
    server.do(Fault.ANSWER, status=200, body=listing.encode())
    page = await _s3(server.port).list("log", after="log/104", limit=3)
    assert page == Page(
        (ListedObject("log/105", 105), ListedObject("log/106", 106), ListedObject("log/107", 107)), last=False
    )
    page = await _s3(server.port).list("log", after="log/300", limit=2)
    assert page == Page((ListedObject("log/8", 8),), last=True)
    page = await _s3(server.port).list("log", limit=2)
    assert page == Page((ListedObject("log/1", 1), ListedObject("log/101", 101)), last=False)


async def test_a_missing_key_does_not_stop_the_other_deletes(server: FaultProxy) -> None:
    """GCS reports a missing key as an error, after which the client would skip the other deletes."""
    server.do(Fault.ANSWER, status=404, code="NoSuchKey")
    keys = [f"log/{number:02}" for number in range(40)]
    assert await _gs(server.port).delete(keys) is None
    requested = {head.split()[1].rpartition("%2F")[2] for head in server.heads if head.startswith("DELETE ")}
    assert requested == {key[-2:] for key in keys}


async def test_error_messages_contain_no_secret_and_no_address(server: FaultProxy) -> None:
    server.do(Fault.CUT)
    store = _s3(server.port)
    reasons = [
        answer.reason for answer in (await store.read("k"), await store.list("k")) if isinstance(answer, Unknown)
    ]
    assert reasons == ["S1 closed the connection early"] * 2
    with FaultProxy() as stopped:
        port = stopped.port
    answer = await _s3(port).create("k", b"")
    assert answer == Unknown("S1 cannot be reached")


async def test_aws_environment_variables_do_not_change_the_store(
    server: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {
        "AWS_ENDPOINT_URL": "http://127.0.0.1:1",
        "AWS_ENDPOINT": "http://127.0.0.1:1",
        "AWS_SESSION_TOKEN": "of another account",
        "AWS_SKIP_SIGNATURE": "true",
    }.items():
        monkeypatch.setenv(name, value)
    server.do(Fault.ANSWER, status=404, code="NoSuchKey")
    assert await _s3(server.port).read("k") is ABSENT
    head = server.heads[0].lower()
    assert "credential=akid/" in head
    assert "x-amz-security-token" not in head


async def test_configured_headers_are_sent(server: FaultProxy) -> None:
    server.do(Fault.ANSWER, status=404, code="NoSuchKey")
    config = StoreConfig(
        "S1",
        "s3://bkt",
        f"http://127.0.0.1:{server.port}",
        access_key_id="a",
        secret_access_key="b",
        headers={"x-amz-storage-class": "STANDARD"},
    )
    await open_store(config).create("k", b"x")
    head = server.heads[0].lower()
    assert "x-amz-storage-class: standard" in head
    assert "if-none-match: *" in head


async def test_a_bucket_in_another_region_is_reported(server: FaultProxy) -> None:
    server.do(Fault.ANSWER, status=301, code="PermanentRedirect")
    assert await _s3(server.port).read("k") == Unknown("S1 has its bucket in another region")


def test_an_unrecognised_error_message_is_no_proof() -> None:
    failure = failure_of(FileNotFoundError("Object at location k not found"))
    assert not failure.absent
    assert not failure.exists
    assert failure.reason == "failed with FileNotFoundError"


def test_errors_of_a_bulk_delete_are_interpreted_for_each_key() -> None:
    text = "Object at location k not found: Bulk delete request failed for key k: {} (code: 404)"
    assert failure_of(FileNotFoundError(text.format("The specified blob does not exist."))).absent
    assert not failure_of(FileNotFoundError(text.format("The specified container does not exist."))).absent
