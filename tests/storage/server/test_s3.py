"""The pure parts of the storage server: names, ranges, locks, XML, payloads, listings and throttling."""

from __future__ import annotations

import zlib
from base64 import b64encode
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.protocols.sigv4 import signing_key
from threefold.storage.server import s3
from threefold.storage.server.object_index import BucketIndex
from threefold.storage.server.object_metadata import INLINE, CatalogEntry, JournalPosition, decode_put, encode_put
from threefold.storage.server.payload import Payload
from threefold.storage.server.s3 import S3Error
from threefold.storage.server.s3_api import FREE_FAILURES, HOLD_MAX_S, Throttle
from threefold.storage.server.signature_check import ChunkSigner

PLACE = JournalPosition(1, 2, 3, 4, 5, 6, 7)
NOW = datetime(2026, 11, 22, tzinfo=UTC)


def entry(**changes: Any) -> CatalogEntry:
    fields = {
        "size": 1,
        "modified_ms": 2,
        "locked_until_ms": 3,
        "lock_mode": 2,
        "sha256": bytes(32),
        "file_id": INLINE,
        "attributes": b"{}",
        "checksums": b"abcdefgh",
        "place": PLACE,
    }
    return CatalogEntry(**fields | changes)


@pytest.mark.parametrize(
    ("header", "span"),
    [
        (None, None),
        ("bytes=0-0", (0, 1)),
        ("bytes=2-", (2, 10)),
        ("bytes=-3", (7, 10)),
        ("bytes=-30", (0, 10)),
        ("bytes=5-500", (5, 10)),
        ("bytes=5-4", None),
        ("bytes=-", None),
        ("bytes=0-1,4-5", None),
        ("lines=1-2", None),
    ],
)
def test_range_headers_are_parsed(header: str | None, span: tuple[int, int] | None) -> None:
    assert s3.parse_range(header, 10) == span


@pytest.mark.parametrize("header", ["bytes=10-", "bytes=11-20", "bytes=-0"])
def test_an_empty_range_is_answered_with_416(header: str | None) -> None:
    with pytest.raises(S3Error) as error:
        s3.parse_range(header, 10)
    assert error.value.status == 416


@pytest.mark.parametrize("name", ["", "a", "ab", "A.b", "..", "a..b", "-ab", "a/b", "a" * 64, "a b c", "../etc"])
def test_invalid_bucket_names_are_refused(name: str) -> None:
    with pytest.raises(S3Error):
        s3.check_bucket(name)


@pytest.mark.parametrize("key", ["", "a\nb", "\0", "a\x7f\x1f", "ä" * 513, "￾"])
def test_invalid_keys_are_refused(key: str) -> None:
    with pytest.raises(S3Error):
        s3.check_key(key)


@pytest.mark.parametrize("key", ["../../etc/passwd", "/abs", "a//b", "ä€😀", "a b+c%", "."])
def test_keys_are_not_interpreted_as_paths(key: str) -> None:
    assert s3.check_key(key) == key


def test_a_lock_never_ends_early() -> None:
    mode, until = s3.parse_lock(
        {"x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": "2026-11-23T00:00:00.0005Z"},
        NOW,
    )
    assert mode == "COMPLIANCE"
    assert until >= datetime(2026, 11, 23, tzinfo=UTC).timestamp() * 1000 + 0.5


@pytest.mark.parametrize(
    ("mode", "until"),
    [
        ("COMPLIANCE", ""),
        ("", "2026-11-23T00:00:00Z"),
        ("FOREVER", "2026-11-23T00:00:00Z"),
        ("GOVERNANCE", "tomorrow"),
        ("GOVERNANCE", "2026-11-23T00:00:00"),
        ("GOVERNANCE", "2026-11-21T00:00:00Z"),
    ],
)
def test_incomplete_lock_headers_are_refused(mode: str, until: str) -> None:
    headers = {"x-amz-object-lock-mode": mode, "x-amz-object-lock-retain-until-date": until}
    with pytest.raises(S3Error):
        s3.parse_lock(headers, NOW)


def test_metadata_is_encoded_and_decoded() -> None:
    meta = encode_put("bucket", "kéy", entry())
    assert decode_put(meta, PLACE, damaged=False) == ("bucket", "kéy", entry())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-le"])
def test_xml_with_a_document_type_is_refused(encoding: str) -> None:
    text = '<!DOCTYPE x [<!ENTITY a "b">]><Delete><Object><Key>&a;</Key></Object></Delete>'
    with pytest.raises(S3Error):
        s3.parse_delete(text.encode(encoding))


def test_a_body_with_another_hash_is_refused() -> None:
    payload = Payload(sha256(b"good").hexdigest(), {}, secure=False)
    payload.feed(b"forged")
    with pytest.raises(S3Error) as error:
        payload.finish()
    assert error.value.code == "XAmzContentSHA256Mismatch"


def test_an_unsigned_body_needs_tls() -> None:
    Payload("UNSIGNED-PAYLOAD", {}, secure=True)
    with pytest.raises(S3Error):
        Payload("UNSIGNED-PAYLOAD", {}, secure=False)


def frames(body: bytes, size: int, crc: int) -> bytes:
    parts = [body[at : at + size] for at in range(0, len(body), size)]
    wire = b"".join(f"{len(part):x}\r\n".encode() + part + b"\r\n" for part in parts)
    return wire + b"0\r\nx-amz-checksum-crc32:" + b64encode(crc.to_bytes(4, "big")) + b"\r\n\r\n"


def trailer_payload() -> Payload:
    return Payload("STREAMING-UNSIGNED-PAYLOAD-TRAILER", {"x-amz-trailer": "x-amz-checksum-crc32"}, secure=True)


@given(st.binary(min_size=1, max_size=200), st.integers(1, 50), st.integers(1, 30))
def test_chunked_bodies_are_decoded_in_pieces_of_any_size(body: bytes, size: int, step: int) -> None:
    wire = frames(body, size, zlib.crc32(body))
    payload = trailer_payload()
    assert b"".join(payload.feed(wire[at : at + step]) for at in range(0, len(wire), step)) == body
    assert payload.finish() == sha256(body).digest()


def test_chunked_bodies_with_a_wrong_checksum_are_refused() -> None:
    payload = trailer_payload()
    payload.feed(frames(b"body", 4, 123))
    with pytest.raises(S3Error) as error:
        payload.finish()
    assert error.value.code == "BadDigest"


def test_signed_chunks_follow_the_specification() -> None:
    """The example of "Signature calculations for trailing headers" in the Amazon S3 API Reference."""
    key = signing_key("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "20130524", "us-east-1", "s3")
    seed = "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e"
    signer = ChunkSigner(key, "20130524T000000Z", "20130524/us-east-1/s3/aws4_request", seed)
    for chunk, signature in (
        (b"a" * 65536, "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2"),
        (b"a" * 1024, "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7"),
        (b"", "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992"),
    ):
        signer.chunk(sha256(chunk).hexdigest(), signature)
    trailer = "d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435"
    signer.trailer("x-amz-checksum-crc32c:sOO8/Q==\n", trailer)
    with pytest.raises(S3Error):
        signer.trailer("x-amz-checksum-crc32c:sOO8/Q==\n", trailer)


def test_truncated_chunked_bodies_are_refused() -> None:
    wire = frames(b"body" * 5, 4, zlib.crc32(b"body" * 5))
    for cut in range(len(wire) - 4):
        payload = trailer_payload()
        with pytest.raises(S3Error):
            _ = payload.feed(wire[:cut]), payload.finish()


keys = st.text("ab/c", min_size=1, max_size=6)


@given(
    st.lists(st.tuples(keys, st.booleans())),
    st.text("ab/", max_size=3),
    st.sampled_from(["", "/"]),
    st.integers(1, 4),
)
def test_listings_return_every_object_once(
    operations: list[tuple[str, bool]], prefix: str, delimiter: str, limit: int
) -> None:
    bucket, existing = BucketIndex(PLACE), {}
    for key, put in operations:
        if put:
            bucket.put(key, entry())
            existing[key] = True
        else:
            bucket.delete(key)
            existing.pop(key, None)
        bucket.list(prefix="", after="", delimiter="", limit=1)
    seen, groups, after = [], [], ""
    for _ in range(100):
        page = bucket.list(prefix=prefix, after=after, delimiter=delimiter, limit=limit)
        seen += [key for key, _ in page.objects]
        groups += page.prefixes
        assert len(page.objects) + len(page.prefixes) <= limit
        after = page.last
        if not page.more:
            break
    expected_groups, expected = set(), []
    for key in sorted(key for key in existing if key.startswith(prefix)):
        head, found, _ = key[len(prefix) :].partition("/")
        if delimiter and found:
            expected_groups.add(prefix + head + "/")
        else:
            expected.append(key)
    assert seen == expected
    assert groups == sorted(expected_groups)


def test_repeated_failures_are_delayed_increasingly() -> None:
    throttle = Throttle()
    holds = [throttle.failed("1.2.3.4", 0.0) for _ in range(20)]
    assert holds[:FREE_FAILURES] == [0.0] * FREE_FAILURES
    assert holds == sorted(holds)
    assert holds[-1] == HOLD_MAX_S
    assert throttle.failed("5.6.7.8", 0.0) == 0.0
    assert throttle.failed("1.2.3.4", 100.0) == 0.0
