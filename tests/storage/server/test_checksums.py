"""Checksums as current S3 clients send them: in headers, after signed chunks, and with multipart uploads."""

from __future__ import annotations

import hashlib
import hmac
import http.client
import os
from base64 import b64decode, b64encode
from typing import Any

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from tests.support.storage.clients import open_boto
from tests.support.storage.server_process import BUCKET, KEY, SECRET, Launch, StorageProcess
from tests.support.waiting import HANG_S
from threefold.kernel.protocols.sigv4 import signing_key
from threefold.storage.server import payload

SIGNED_TRAILER = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"


def _checksum(kind: str, data: bytes) -> str:
    running = payload.start_checksum(kind)
    running.update(data)
    return payload.encoded_checksum(running.digest())


def test_every_checksum_is_verified_and_returned(launch: Launch) -> None:
    s3 = open_boto(launch())
    for kind in payload.KINDS:
        for size in (1000, 300_000):  # in the journal, in a separate file
            body, name = os.urandom(size), f"Checksum{kind.upper()}"
            put = s3.put_object(Bucket=BUCKET, Key=kind, Body=body, **{name: _checksum(kind, body)})
            assert put[name] == _checksum(kind, body)
            with pytest.raises(ClientError, match="BadDigest"):
                s3.put_object(Bucket=BUCKET, Key=kind, Body=body, **{name: _checksum(kind, body[1:])})
            got = s3.get_object(Bucket=BUCKET, Key=kind, ChecksumMode="ENABLED")
            assert got["Body"].read() == body
            assert got["ChecksumSHA256"] == b64encode(hashlib.sha256(body).digest()).decode()
    part = s3.get_object(Bucket=BUCKET, Key="sha1", Range="bytes=0-9", ChecksumMode="ENABLED")
    assert "ChecksumSHA256" not in part


def test_multipart_uploads_with_checksums(launch: Launch) -> None:
    s3 = open_boto(launch())
    pieces = [os.urandom(300_000), os.urandom(1000)]
    whole = b"".join(pieces)
    for kind, of_parts in (("crc64nvme", False), ("crc32", False), ("sha256", True), ("crc32c", True)):
        name = f"Checksum{kind.upper()}"
        upload: dict[str, Any] = {"Bucket": BUCKET, "Key": kind}
        kinds = {"ChecksumAlgorithm": kind.upper(), "ChecksumType": "COMPOSITE" if of_parts else "FULL_OBJECT"}
        upload["UploadId"] = s3.create_multipart_upload(**upload, **kinds)["UploadId"]
        parts = []
        for number, piece in enumerate(pieces, 1):
            sent = {name: _checksum(kind, piece)}
            part = s3.upload_part(**upload, PartNumber=number, Body=piece, **sent)
            assert part[name] == sent[name]
            parts.append({"PartNumber": number, "ETag": part["ETag"], **sent})
        expected = _checksum(kind, whole)
        if of_parts:
            digests = [b64decode(_checksum(kind, piece)) for piece in pieces]
            expected = f"{_checksum(kind, b''.join(digests))}-2"
        wrong = ("A" if expected[0] != "A" else "B") + expected[1:]
        with pytest.raises(ClientError, match="BadDigest"):
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **{name: wrong})
        done = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **{name: expected})
        assert done[name] == expected
        assert s3.get_object(Bucket=BUCKET, Key=kind)["Body"].read() == whole


def _put_in_chunks(server: StorageProcess, pieces: list[bytes], trailer: str, spoil: str = "") -> int:
    """Upload as the AWS SDK for Java does over plain HTTP. ``spoil``: the part that is changed after signing."""
    url = f"{server.endpoint}/{BUCKET}/chunked"
    headers = {"x-amz-trailer": "x-amz-checksum-crc64nvme", "content-encoding": "aws-chunked"}
    headers["x-amz-decoded-content-length"] = str(sum(map(len, pieces)))
    request = AWSRequest("PUT", url, headers=headers | {"X-Amz-Content-SHA256": SIGNED_TRAILER})
    auth = S3SigV4Auth(Credentials(KEY, SECRET), "s3", "us-east-1")
    auth.payload = lambda _request: SIGNED_TRAILER  # type: ignore[method-assign]
    auth.add_auth(request)
    signature = request.headers["Authorization"].rpartition("Signature=")[2]
    date = request.headers["X-Amz-Date"]
    scope, key = f"{date[:8]}/us-east-1/s3/aws4_request", signing_key(SECRET, date[:8], "us-east-1", "s3")

    def sign(what: str, text: str) -> str:
        signed = f"AWS4-HMAC-SHA256-{what}\n{date}\n{scope}\n{signature}\n{text}"
        return hmac.digest(key, signed.encode(), "sha256").hex()

    wire = b""
    for piece in [*pieces, b""]:
        empty = hashlib.sha256().hexdigest()
        signature = sign("PAYLOAD", f"{empty}\n{hashlib.sha256(piece).hexdigest()}")
        sent = piece[:-1] + b"!" if spoil == "chunk" and piece else piece
        wire += f"{len(piece):x};chunk-signature={signature}\r\n".encode() + sent + (b"\r\n" if piece else b"")
    line = f"x-amz-checksum-crc64nvme:{trailer}"
    signature = sign("TRAILER", hashlib.sha256(f"{line}\n".encode()).hexdigest())
    signature = "0" * 64 if spoil == "trailer" else signature
    wire += f"{line}\r\nx-amz-trailer-signature:{signature}\r\n\r\n".encode()
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=HANG_S)
    connection.request("PUT", f"/{BUCKET}/chunked", wire, dict(request.headers.items()))
    answer = connection.getresponse()
    answer.read()
    connection.close()
    return answer.status


def test_signed_chunks_with_a_trailer_are_verified(launch: Launch) -> None:
    server = launch()
    pieces = [os.urandom(65_536), os.urandom(8192), b"the end"]
    expected = _checksum("crc64nvme", b"".join(pieces))
    assert _put_in_chunks(server, pieces, expected) == 200
    assert open_boto(server).get_object(Bucket=BUCKET, Key="chunked")["Body"].read() == b"".join(pieces)
    assert _put_in_chunks(server, pieces, _checksum("crc64nvme", b"another")) == 400
    assert _put_in_chunks(server, pieces, expected, spoil="chunk") == 403
    assert _put_in_chunks(server, pieces, expected, spoil="trailer") == 403
