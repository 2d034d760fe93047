"""The S3 API over HTTP: authenticates requests, routes them, and formats the responses.

A request is processed only after its signature was verified. Then its body is read, up to a size limit, and its digest
is checked. Errors without a definite meaning (a damaged object, a failing disk) are returned as 5xx, so that a client
does not mistake them for "not found".

The responses to failed authentication are delayed, so that guessing credentials is slow and uses few resources. Only
failed requests are delayed. Requests with valid credentials never wait, even if they come from the same address as an
attacker. Otherwise an attacker could stop the log from reaching this store. The delay doubles with each failure of an
address and expires with time. The number of delayed responses is limited.
"""

from __future__ import annotations

import errno
import hashlib
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from urllib.parse import quote

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.kernel.report import log_event
from threefold.storage.room import ROOM_HEADER
from threefold.storage.server import s3
from threefold.storage.server.durable_io import Vanished
from threefold.storage.server.engine import Engine
from threefold.storage.server.http import Disconnected, HttpResponse, IncomingRequest
from threefold.storage.server.multipart import Multipart
from threefold.storage.server.object_metadata import INLINE, LOCK_MODES, CatalogEntry
from threefold.storage.server.payload import (
    CHECKSUM_PREFIX,
    Payload,
    checksum_named,
    encoded_checksum,
    receive_into_file,
    wire_bytes_max,
)
from threefold.storage.server.s3 import S3Error, bad_request, disk_full, slow_down
from threefold.storage.server.signature_check import SIGNED_CHUNKS, AccessKeyPair, SignatureError, Verifier

FREE_FAILURES = 5
HOLD_FIRST_S = 0.1
HOLD_MAX_S = 3.0
EXPIRY_S = 60.0
ADDRESSES_MAX = 10_000
HELD_MAX = 256

_XML = ("content-type", "application/xml")
_KEPT_HEADERS = frozenset(
    ("content-type", "content-encoding", "content-disposition", "content-language", "cache-control")
)
# The headers of a plain create. Any other header may change its meaning, so such a request takes the normal path.
_PLAIN_CREATE_HEADERS = frozenset(
    (
        *("host", "content-length", "if-none-match", "authorization", "x-amz-content-sha256", "x-amz-date"),
        *("user-agent", "accept", "accept-encoding", "connection"),
    )
)
_DEFAULT_TYPE = "application/octet-stream"
_LIST_MAX = 1000
_DOCUMENT_BYTES_MAX = 2 << 20
_ATTRIBUTES_BYTES_MAX = 8 << 10
_FILE_MEMORY_BYTES = 4 << 20  # the memory that one large put may use


class Throttle:
    """Counts the recent failed authentications of each client address, and computes how long to delay the next."""

    def __init__(self) -> None:
        self._failures: OrderedDict[str, tuple[int, float]] = OrderedDict()

    def failed(self, address: str, now: float) -> float:
        """Record a failed authentication from ``address``, and return how many seconds its response is delayed.

        ``now`` is the time of a monotonic clock.
        """
        count, last = self._failures.pop(address, (0, now))
        count = 1 if now - last > EXPIRY_S else count + 1
        self._failures[address] = (count, now)
        if len(self._failures) > ADDRESSES_MAX:
            self._failures.popitem(last=False)
        over = count - FREE_FAILURES
        return 0.0 if over <= 0 else min(HOLD_MAX_S, HOLD_FIRST_S * 2.0 ** min(over - 1, 10))


@dataclass(frozen=True, slots=True)
class AppOptions:
    """The size limits of the S3 API: for one object, and for all request bodies in memory at the same time."""

    object_bytes_max: int = 5 << 30
    memory_bytes_max: int = 128 << 20


class App:
    """The S3 API, as the request handler of `HttpServer`."""

    def __init__(
        self, engine: Engine, credentials: Mapping[str, AccessKeyPair], clock: Clock, options: AppOptions
    ) -> None:
        """Prepare to serve S3 requests from ``engine``, for clients that sign with one of ``credentials``."""
        self._engine = engine
        self._clock = clock
        self._options = options
        self._verifier = Verifier(credentials)
        self._throttle = Throttle()
        self._multipart = Multipart(engine, clock, options.object_bytes_max)
        self._held = 0
        self._memory = 0

    async def __call__(self, request: IncomingRequest) -> HttpResponse:
        """Authenticate and execute one S3 request, and convert its errors to S3's error responses."""
        try:
            signed = self._verifier.verify(
                request.method, request.path, request.query, request.headers, self._clock.now()
            )
            self._engine.journal.check_linked()
            reply = await self._route(request, signed)
        except SignatureError as error:
            return await self._reject_signature(request, error)
        except S3Error as error:
            reply = _error(request, error)
        except Damaged as error:
            log_event("a request failed", level="error", method=request.method, path=request.path, reason=str(error))
            reply = _error(request, S3Error(500, "ObjectDamaged", error.message))
        except ThreefoldError as error:
            reply = _error(request, _unavailable(error))
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                raise
            reply = _error(request, disk_full())
        return replace(reply, headers=(*reply.headers, (ROOM_HEADER, self._engine.room.encode())))

    def handle_nowait(self, request: IncomingRequest, answer: Callable[[HttpResponse], None]) -> bool:
        """Verify and journal a small create without a task, and return whether the request was taken.

        This is the fast path, for which every commit waits. If it returns True, ``answer`` is called when the object is
        durable or the journal has failed. If it returns False, nothing was done, and the caller uses the normal path.
        The fast path never rejects a request, and accepts only requests that the normal path would accept too.
        """
        headers = request.headers
        if request.method != "PUT" or request.query or headers.get("if-none-match") != "*":
            return False
        body = request.received
        size_max = min(self._engine.options.inline_bytes_max, self._options.object_bytes_max)
        room = self._options.memory_bytes_max - self._memory
        if len(body) > min(size_max, room) or not headers.keys() <= _PLAIN_CREATE_HEADERS:
            return False
        try:
            signed = self._verifier.verify("PUT", request.path, "", headers, self._clock.now())
            bucket, key = s3.split_path(request.path)
            s3.check_key(key)
        except (SignatureError, S3Error):
            return False
        sha256 = hashlib.sha256(body)
        if sha256.hexdigest() != signed:
            return False

        def on_durable(failure: ThreefoldError | None) -> None:
            """Answer the create with 200 now that its object is durable, or with 503 if the journal has failed."""
            if failure is None:
                answer(HttpResponse(200, (("etag", f'"{signed}"'),)))
            else:
                answer(_error(request, _unavailable(failure)))

        return self._engine.create_nowait(bucket, key, body, sha256.digest(), on_durable)

    async def _reject_signature(self, request: IncomingRequest, error: SignatureError) -> HttpResponse:
        """Return the error response for a bad signature, after a delay if the client's address has failed often."""
        delay = self._throttle.failed(request.address, self._clock.monotonic())
        if delay and self._held >= HELD_MAX:
            return _error(request, slow_down())
        if delay:
            self._held += 1
            try:
                await self._clock.sleep(delay)
            finally:
                self._held -= 1
        return _error(request, S3Error(403, error.code, error.message, error.details))

    async def _route(self, request: IncomingRequest, signed: str) -> HttpResponse:
        """Pass an authenticated request to its S3 operation. ``signed`` is its ``x-amz-content-sha256``."""
        bucket, key = s3.split_path(request.path)
        query = s3.parse_query(request.query)
        method = request.method
        if not bucket:
            if method == "GET" and request.path == "/":
                return HttpResponse(200, (_XML,), s3.buckets_xml(await self._engine.buckets()))
            raise _not_supported()
        s3.check_bucket(bucket)
        if not key:
            return await self._route_bucket(request, signed, bucket, query)
        s3.check_key(key)
        if method in {"GET", "HEAD"} and not query.keys() - {"x-id"}:
            return await self._get(request, bucket, key)
        if method == "PUT" and not query.keys() - {"x-id"}:
            return await self._put(request, signed, bucket, key)
        if method == "DELETE" and not query.keys() - {"x-id"}:
            await self._engine.delete(bucket, key)
            return HttpResponse(204)
        if query.keys() - {"x-id"} == {"retention"}:
            return await self._retention(request, signed, bucket, key)
        return await self._route_upload(request, signed, bucket, key, query)

    async def _route_bucket(
        self, request: IncomingRequest, signed: str, bucket: str, query: dict[str, str]
    ) -> HttpResponse:
        """Execute a request to a bucket: list its objects, delete many of them, check that it exists, or create it."""
        method = request.method
        if method == "GET" and query.get("list-type") == "2":
            return await self._list(bucket, query)
        if method == "POST" and "delete" in query:
            return await self._delete_many(bucket, await self._document(request, signed))
        if method == "HEAD" and not query:
            self._engine.bucket(bucket)
            await self._engine.buckets()
            return HttpResponse(200)
        if method == "PUT" and not query:
            await self._document(request, signed)
            if await self._engine.make_bucket(bucket):
                return HttpResponse(200, (("location", f"/{bucket}"),))
            raise S3Error(409, "BucketAlreadyOwnedByYou", "the bucket exists already")
        raise _not_supported()

    async def _route_upload(
        self, request: IncomingRequest, signed: str, bucket: str, key: str, query: dict[str, str]
    ) -> HttpResponse:
        """Execute a request of a multipart upload: begin it, add a part, complete it, or abort it."""
        method = request.method
        if method == "POST" and "uploads" in query:
            lock = s3.parse_lock(request.headers, self._clock.now())
            upload_id = await self._multipart.begin(bucket, key, attributes=_attributes(request.headers), lock=lock)
            return HttpResponse(
                200, (_XML,), s3.upload_xml("InitiateMultipartUploadResult", bucket, key, ("UploadId", upload_id))
            )
        upload_id = query.get("uploadId", "")
        if method == "PUT" and upload_id and "x-amz-copy-source" not in request.headers:
            payload = self._payload(request, signed)
            number = query.get("partNumber", "")
            with self._memory_for(_FILE_MEMORY_BYTES):
                etag = await self._multipart.add(
                    bucket, key, upload_id, int(number) if number.isdecimal() else 0, request, payload
                )
            return HttpResponse(200, (("etag", f'"{etag}"'), *payload.reply_headers()))
        if method == "POST" and upload_id:
            expected = checksum_named(request.headers)  # of the object, not of this document
            parts = s3.parse_complete(await self._document(request, signed, checked=False))
            condition = s3.put_condition(request.headers)
            entry = await self._multipart.complete(bucket, key, upload_id, parts, condition, expected)
            fields = [("ETag", f'"{entry.etag}"'), *((f"Checksum{kind.upper()}", expected[kind]) for kind in expected)]
            return HttpResponse(200, (_XML,), s3.upload_xml("CompleteMultipartUploadResult", bucket, key, *fields))
        if method == "DELETE" and upload_id:
            await self._multipart.abort(bucket, key, upload_id)
            return HttpResponse(204)
        raise _not_supported()

    async def _get(self, request: IncomingRequest, bucket: str, key: str) -> HttpResponse:
        """Answer a GET or HEAD request for an object, and start again if the object is replaced during the read."""
        while True:
            entry = await self._engine.find(bucket, key)
            try:
                return await self._get_entry(request, entry)
            except Damaged:
                # If the object was replaced or deleted during the read, its file is missing: look it up again.
                if await self._engine.find(bucket, key) is entry:
                    raise

    async def _get_entry(self, request: IncomingRequest, entry: CatalogEntry) -> HttpResponse:
        """Build the response to a GET or HEAD for the object ``entry``, with the request's conditions and range."""
        etag = f'"{entry.etag}"'
        if (match := request.headers.get("if-match")) is not None and match.strip('"') not in {"*", entry.etag}:
            raise s3.precondition_failed()
        if request.headers.get("if-none-match") in {"*", etag, entry.etag}:
            return HttpResponse(304, (("etag", etag),))
        headers = [("etag", etag), ("last-modified", _http_date(entry.modified_ms)), ("accept-ranges", "bytes")]
        headers += _object_headers(entry)
        if request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED" and "range" not in request.headers:
            headers.append((f"{CHECKSUM_PREFIX}sha256", encoded_checksum(bytes.fromhex(entry.etag))))
            headers.append((f"{CHECKSUM_PREFIX}type", "FULL_OBJECT"))
        if request.method == "HEAD":
            return HttpResponse(200, tuple(headers), length=entry.size)
        span = s3.parse_range(request.headers.get("range"), entry.size)
        start, end = span or (0, entry.size)
        if span is not None:
            headers.append(("content-range", f"bytes {start}-{end - 1}/{entry.size}"))
        status = 200 if span is None else 206
        if entry.file_id == INLINE:
            body = await self._engine.read_small(entry)
            return HttpResponse(status, tuple(headers), body if span is None else body[start:end])
        blocks = self._engine.read_file(entry, start, end)
        first = await anext(blocks, b"")  # verified before the status is sent
        return HttpResponse(status, tuple(headers), _joined(first, blocks), length=end - start)

    async def _retention(self, request: IncomingRequest, signed: str, bucket: str, key: str) -> HttpResponse:
        """Return an object's retention lock (GetObjectRetention), or set or extend it (PutObjectRetention)."""
        if request.method == "GET":
            entry = await self._engine.find(bucket, key)
            if not entry.lock_mode:
                raise s3.no_lock()
            return HttpResponse(200, (_XML,), s3.retention_xml(LOCK_MODES[entry.lock_mode], entry.locked_until_ms))
        if request.method != "PUT":
            raise _not_supported()
        lock = s3.parse_retention(await self._document(request, signed), self._clock.now())
        await self._engine.extend_lock(bucket, key, lock)
        return HttpResponse(200)

    async def _put(self, request: IncomingRequest, signed: str, bucket: str, key: str) -> HttpResponse:
        """Receive and verify the body of PutObject, and store it durably: in the journal if small, else in a file."""
        headers = request.headers
        if "x-amz-copy-source" in headers:
            raise _not_supported()
        payload = self._payload(request, signed)
        condition = s3.put_condition(headers)
        lock = s3.parse_lock(headers, self._clock.now())
        attributes = _attributes(headers)
        size = _object_size(request)
        if size > self._options.object_bytes_max:
            raise bad_request(f"the object is larger than {self._options.object_bytes_max} bytes", "EntityTooLarge")
        if size <= self._engine.options.inline_bytes_max:
            with self._memory_for(size):
                body = payload.feed(await _read(request, size))
                sha256 = payload.finish()
                if len(body) != size:
                    raise _incomplete()
                entry = await self._engine.put_small(
                    bucket, key, body, sha256=sha256, condition=condition, attributes=attributes, lock=lock
                )
            return HttpResponse(200, (("etag", f'"{entry.etag}"'), *payload.reply_headers()))
        await self._engine.admit(bucket, key, condition, size)
        writer = await self._engine.blobs.run_in_thread(self._engine.blobs.create)
        try:
            with self._memory_for(_FILE_MEMORY_BYTES):
                if (
                    await receive_into_file(request, payload, writer.write, self._engine, bytes_max=size, key=key)
                    != size
                ):
                    raise _incomplete()
                entry = await self._engine.put_file(
                    bucket, key, writer, sha256=payload.finish(), condition=condition, attributes=attributes, lock=lock
                )
        except (S3Error, Disconnected, OSError):
            # The journal does not reference the file, so delete it. After other errors, the journal may reference it.
            await self._engine.blobs.run_in_thread(writer.abandon)
            raise
        return HttpResponse(200, (("etag", f'"{entry.etag}"'), *payload.reply_headers()))

    async def _list(self, bucket: str, query: dict[str, str]) -> HttpResponse:
        """Answer ListObjectsV2 with one page of the bucket's keys."""
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        token, start_after = query.get("continuation-token", ""), query.get("start-after", "")
        limit_text, encoding = query.get("max-keys", "1000"), query.get("encoding-type", "")
        if not limit_text.isdecimal() or encoding not in {"", "url"} or not delimiter.isascii():
            raise bad_request("invalid listing: max-keys must be a number, encoding-type url, and the delimiter ASCII")
        limit = min(int(limit_text), _LIST_MAX)
        after = _from_token(token) if token else start_after
        page = await self._engine.list(bucket, prefix=prefix, after=after, delimiter=delimiter, limit=limit)

        def name(text: str) -> str:
            """Return a key or prefix as the listing shows it: percent-encoded if the client has asked for that."""
            return quote(text, safe="/") if encoding else text

        more = page.more and limit > 0
        fields = [("Name", bucket), ("Prefix", name(prefix)), ("MaxKeys", str(limit))]
        fields += [("KeyCount", str(len(page.objects) + len(page.prefixes))), ("IsTruncated", str(more).lower())]
        fields += [("Delimiter", name(delimiter))] if delimiter else []
        fields += [("StartAfter", name(start_after))] if start_after else []
        fields += [("ContinuationToken", token)] if token else []
        fields += [("NextContinuationToken", _to_token(page.last))] if more else []
        fields += [("EncodingType", encoding)] if encoding else []
        contents = ((name(key), entry.modified_ms, entry.size, entry.etag) for key, entry in page.objects)
        return HttpResponse(200, (_XML,), s3.list_xml(fields, contents, map(name, page.prefixes)))

    async def _delete_many(self, bucket: str, document: bytes) -> HttpResponse:
        """Delete the keys that the XML ``document`` of DeleteObjects names, and report the result for each."""
        keys, quiet = s3.parse_delete(document)
        answers = await self._engine.delete_many(bucket, keys)
        errors = []
        for key, answer in zip(keys, answers, strict=True):
            if isinstance(answer, S3Error):
                errors.append((key, answer))
            elif answer is not None:
                raise answer
        failed = {key for key, _ in errors}
        deleted = () if quiet else (key for key in keys if key not in failed)
        return HttpResponse(200, (_XML,), s3.deleted_xml(deleted, errors))

    def _payload(self, request: IncomingRequest, signed: str) -> Payload:
        """Create the object that decodes the request's body and verifies its signature and checksums."""
        signer = self._verifier.chunk_signer(request.headers) if signed in SIGNED_CHUNKS else None
        return Payload(signed, request.headers, secure=request.secure, signer=signer)

    async def _document(self, request: IncomingRequest, signed: str, *, checked: bool = True) -> bytes:
        """Read and verify a small request body, such as an XML document.

        ``checked`` says whether the checksums in the headers belong to this body.
        """
        size = _object_size(request)
        if size > _DOCUMENT_BYTES_MAX:
            raise bad_request("the body is too large", "MaxMessageLengthExceeded")
        payload = self._payload(request, signed) if checked else Payload(signed, {}, secure=request.secure)
        with self._memory_for(size):
            body = payload.feed(await _read(request, size))
        payload.finish()
        return body

    @contextmanager
    def _memory_for(self, size: int) -> Iterator[None]:
        """Reserve memory for a body. Raises S3Error if all bodies being read would exceed the limit."""
        if self._memory + size > self._options.memory_bytes_max:
            raise slow_down()
        self._memory += size
        try:
            yield
        finally:
            self._memory -= size


def _not_supported() -> S3Error:
    """Build the error 501 for an S3 operation that this server does not implement."""
    return S3Error(501, "NotImplemented", "this S3 operation is not supported")


def _unavailable(failure: ThreefoldError) -> S3Error:
    """Convert a failure of the journal or the disk to the error 503 for the client."""
    # The path of the data folder is only logged, and not sent to the client.
    message = "this store has lost its data folder" if isinstance(failure, Vanished) else failure.message
    return S3Error(503, "ServiceUnavailable", message)


def _incomplete() -> S3Error:
    """Build the error 400 for a body whose length differs from the announced one."""
    return bad_request("the length of the body differs from the one in the headers", "IncompleteBody")


def _error(request: IncomingRequest, error: S3Error) -> HttpResponse:
    """Build the HTTP response for an S3 error. It has an XML body unless the request is a HEAD."""
    if request.method == "HEAD":
        return HttpResponse(error.status)
    return HttpResponse(error.status, (_XML,), s3.error_xml(error, request.path))


def _object_size(request: IncomingRequest) -> int:
    """Return the object's size from the headers, without the framing of `aws-chunked`. Raises S3Error without one."""
    decoded = request.headers.get("x-amz-decoded-content-length")
    size = request.length if decoded is None else int(decoded) if decoded.isdecimal() else None
    if size is None:
        raise S3Error(411, "MissingContentLength", "the Content-Length header is required")
    return size


async def _read(request: IncomingRequest, size: int) -> bytes:
    """Read the whole body of a request into memory. Raises S3Error if it is too long for an object of ``size``."""
    if request.length is not None and request.length <= wire_bytes_max(size):
        return await request.read()
    body = bytearray()
    async for piece in request.chunks():
        body += piece
        if len(body) > wire_bytes_max(size):
            raise _incomplete()
    return bytes(body)


def _attributes(headers: Mapping[str, str]) -> bytes:
    """Select the request headers that are stored and returned with an object, and encode them as JSON."""
    names = [name for name in headers if name in _KEPT_HEADERS or name.startswith("x-amz-meta-")]
    if not names:
        return b""
    kept = {name: headers[name] for name in names}
    encoding = kept.get("content-encoding")
    if encoding is not None:
        coding = ",".join(part for part in encoding.replace(" ", "").split(",") if part != "aws-chunked")
        kept["content-encoding"] = coding
        if not coding:
            del kept["content-encoding"]
    if kept.get("content-type") == _DEFAULT_TYPE:
        del kept["content-type"]
    if not kept:
        return b""
    encoded = json.dumps(kept).encode()
    if len(encoded) > _ATTRIBUTES_BYTES_MAX:
        raise bad_request("too much metadata", "MetadataTooLarge")
    return encoded


def _object_headers(entry: CatalogEntry) -> list[tuple[str, str]]:
    """Return the response headers that describe an object: its stored headers, its type and its retention lock."""
    described: list[tuple[str, str]] = list(json.loads(entry.attributes).items()) if entry.attributes else []
    if not any(name == "content-type" for name, _ in described):
        described.append(("content-type", _DEFAULT_TYPE))
    if entry.lock_mode:
        described.append(("x-amz-object-lock-mode", LOCK_MODES[entry.lock_mode]))
        described.append(("x-amz-object-lock-retain-until-date", s3.iso(entry.locked_until_ms)))
    return described


def _http_date(moment_ms: int) -> str:
    """Format a time in milliseconds since 1970 as the date of an HTTP header."""
    return f"{datetime.fromtimestamp(moment_ms // 1000, UTC):%a, %d %b %Y %H:%M:%S} GMT"


async def _joined(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the block ``first``, which was read ahead, and then the remaining blocks of a response body."""
    yield first
    async for block in rest:
        yield block


def _to_token(last: str) -> str:
    """Encode the last key or prefix of a listing's page as the continuation token for the next page."""
    return urlsafe_b64encode(last.encode()).decode()


def _from_token(token: str) -> str:
    """Decode a continuation token to the key after which the listing continues. Raises S3Error if it is invalid."""
    try:
        return urlsafe_b64decode(token.encode()).decode()
    except ValueError:
        raise bad_request("invalid continuation token") from None
