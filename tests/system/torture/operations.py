"""Random operations of S3 clients. The ledger records each one before it is sent, and its response."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from xml.etree import ElementTree as ET
from xml.sax.saxutils import escape

from tests.system.torture.client import Client, FrameClient, NoResponse, NotSent, Response
from tests.system.torture.ledger import Ledger, ListedObject, Name
from tests.system.torture.model import Observation, Operation, Outcome, Verb, Violation, group_of
from tests.system.torture.server import INLINE_BYTES_MAX

BUCKETS = ("first", "second.one", "third-1")
HOT = ("hot/a", "hot/b", "hot/b c+d", "hot/€/😀", "hot/x%2Fy&<z>", "beacon", "hot")
DELIMITERS = ("", "", "/", "/", "0", "ot/")
_FAR_S = 40 * 24 * 3600
_PUT_OUTCOMES = {200: Outcome.DONE, 412: Outcome.PRECONDITION_FAILED, 403: Outcome.LOCKED, 404: Outcome.ABSENT}
_CONTENT = "{http://s3.amazonaws.com/doc/2006-03-01/}"
Page = tuple[dict[str, ListedObject], list[str], bool]


class RandomClient:
    """One client with random operations. ``numbers`` is shared, so that each log entry has a key of its own."""

    def __init__(self, ledger: Ledger, port: int, rng: random.Random, numbers: list[int]) -> None:
        self._ledger, self._rng, self._numbers = ledger, rng, numbers
        self._client, self._rival = Client(port), Client(port)
        self._streams = {bucket: FrameClient(port, bucket) for bucket in BUCKETS}
        self._weights: dict[Callable[[], Awaitable[None]], float] = {
            self._create_log_entry: 14,
            self._create_by_frames: 10,
            self._create_twice: 6,
            self._overwrite: 14,
            self._put_if_match: 12,
            self._put_multipart: 5,
            self._read: 16,
            self._read_range: 7,
            self._head: 4,
            self._list: 6,
            self._delete: 7,
            self._delete_many: 5,
            self._put_locked: 3,
            self._extend_lock: 4,
            self._read_retention: 2,
            self._make_bucket: 1,
        }

    async def run_operation(self) -> None:
        """Runs one random operation. Raises NoResponse, NotSent, Violation."""
        (operation,) = self._rng.choices(list(self._weights), list(self._weights.values()))
        self._ledger.operations += 1
        await operation()

    def close(self) -> None:
        self._client.close()
        self._rival.close()
        for stream in self._streams.values():
            stream.close()

    # --- which object ---

    def _bucket(self) -> str:
        return self._rng.choice(sorted(self._ledger.buckets))

    def _name(self) -> Name:
        """Prefers one key, so that several clients often use it at the same time."""
        if self._rng.random() < 0.4:
            return BUCKETS[0], HOT[0]
        return self._bucket(), self._rng.choice(HOT)

    def _known_or_hot_name(self) -> Name:
        bucket = self._bucket()
        others = sorted(self._ledger.known_keys(bucket) - set(HOT)) if self._rng.random() < 0.4 else []
        return (bucket, self._rng.choice(others)) if others else self._name()

    def _new_name(self, kind: str) -> Name:
        self._numbers[0] += 1
        return self._bucket(), f"{kind}/{self._numbers[0] % 3}/{self._numbers[0]:06d}"

    def _body(self) -> bytes:
        size = self._rng.choice([0, 1, 60, 500, 500, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 9_000, 70_000])
        return self._rng.randbytes(size + self._rng.randrange(9) * (0 < size < INLINE_BYTES_MAX - 9))

    # --- writes ---

    async def _create_log_entry(self) -> None:
        """Creates a log entry, as each commit of a protected database does."""
        await self._put(self._client, self._new_name("log"), create=True)

    async def _create_by_frames(self) -> None:
        """Creates a batch of log entries, and tries a key that other clients use."""
        bucket, hot = self._name()
        await self._streams[bucket].open()
        keys = [hot, *(self._new_name("log")[1] for _ in range(self._rng.randrange(3)))]
        objects = [(key, self._body()) for key in keys]
        operations = [
            self._ledger.begin((bucket, key), Verb.PUT, etag=self._ledger.add_body(body), create=True)
            for key, body in objects
        ]
        for key, operation, created in zip(keys, operations, await self._streams[bucket].create(objects), strict=True):
            if created:
                self._ledger.end(operation, Outcome.DONE)
            else:
                self._ledger.discard((bucket, key), operation)

    async def _create_twice(self) -> None:
        name = self._new_name("log") if self._rng.random() < 0.5 else self._name()
        await _gather(self._put(self._client, name, create=True), self._put(self._rival, name, create=True))

    async def _overwrite(self) -> None:
        await self._put(self._client, self._name())

    async def _put_if_match(self) -> None:
        name = self._name()
        expected = self._ledger.last_etags.get(name, "0" * 64)
        match self._rng.randrange(4):
            case 0:
                await self._put(self._client, name, create=True)
            case 1:
                await self._put(self._client, name, match="*")
            case _:
                await self._put(self._client, name, match=expected)

    async def _put_locked(self) -> None:
        if self._rng.random() < 0.5:
            await self._put(self._client, self._new_name("pack"), create=True, lock_s=_FAR_S)
        else:
            await self._put(self._client, self._name(), lock_s=self._rng.uniform(0.3, 1.5))

    async def _put(
        self, client: Client, name: Name, *, create: bool = False, match: str | None = None, lock_s: float = 0
    ) -> None:
        body = self._body()
        headers, lock = _locking(lock_s)
        if create:
            headers["if-none-match"] = "*"
        if match is not None:
            headers["if-match"] = match if match == "*" else f'"{match}"'
        etag = self._ledger.add_body(body)
        operation = self._ledger.begin(name, Verb.PUT, etag=etag, create=create, match=match, lock=lock)
        response = await self._send(client, name, operation, "PUT", headers=headers, body=body)
        self._end_put(name, operation, response)

    def _end_put(self, name: Name, operation: Operation, response: Response) -> None:
        if response.status == 400 and operation.lock:  # the request arrived after the end of the requested lock
            self._discard_expired_lock(name, operation)
            return
        self._ledger.end(operation, _outcome(response, _PUT_OUTCOMES))
        if response.status == 200:
            self._ledger.last_etags[name] = operation.etag

    def _discard_expired_lock(self, name: Name, operation: Operation) -> None:
        if time.time() * 1000 < operation.lock:
            raise Violation(f"{name}: a lock until {operation.lock} was refused as expired")
        self._ledger.discard(name, operation)

    async def _put_multipart(self) -> None:
        name, create = (self._new_name("pack"), True) if self._rng.random() < 0.4 else (self._name(), False)
        path = f"/{name[0]}/{name[1]}"
        begun = await self._client.request("POST", path, {"uploads": ""})
        _expect(begun, 200)
        upload = ET.fromstring(begun.body).findtext(f"{_CONTENT}UploadId") or ""
        bodies = [self._rng.randbytes(self._rng.choice([1, 700, 30_000])) for _ in range(3)]
        etags = {}
        for number in self._rng.sample([1, 2, 3], 3):
            query = {"partNumber": str(number), "uploadId": upload}
            part = await self._client.request("PUT", path, query, body=bodies[number - 1])
            _expect(part, 200)
            etags[number] = part.etag
        inner = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{etags[number]}</ETag></Part>" for number in (1, 2, 3)
        )
        etag = self._ledger.add_body(b"".join(bodies))
        self._ledger.files.add(etag)
        operation = self._ledger.begin(name, Verb.PUT, etag=etag, create=create)
        headers = {"if-none-match": "*"} if create else {}
        body = f"<CompleteMultipartUpload>{inner}</CompleteMultipartUpload>".encode()
        response = await self._send(
            self._client, name, operation, "POST", {"uploadId": upload}, headers=headers, body=body
        )
        self._end_put(name, operation, response)

    # --- reads ---

    async def _read(self) -> None:
        await self._get(self._known_or_hot_name())

    async def _read_range(self) -> None:
        start = self._rng.choice([0, 1, 499, INLINE_BYTES_MAX, 65_536])
        await self._get(self._known_or_hot_name(), (start, start + self._rng.choice([1, 512, 90_000])))

    async def _get(self, name: Name, span: tuple[int, int] | None = None) -> None:
        operation = self._ledger.begin(name, Verb.READ)
        headers = {"range": f"bytes={span[0]}-{span[1] - 1}"} if span else {}
        response = await self._send(self._client, name, operation, "GET", headers=headers)
        if response.status == 416:
            self._ledger.discard(name, operation)
            return
        self._ledger.end(operation, Outcome.DONE, observe(self._ledger, response, span))
        if response.status in {200, 206}:
            self._ledger.last_etags[name] = response.etag

    async def _head(self) -> None:
        name = self._known_or_hot_name()
        operation = self._ledger.begin(name, Verb.READ)
        response = await self._send(self._client, name, operation, "HEAD")
        self._ledger.end(operation, Outcome.DONE, observe(self._ledger, response, None, head=True))

    async def _read_retention(self) -> None:
        """Reads the retention. The response does not identify the object's version, so it is not recorded."""
        name = self._known_or_hot_name()
        response = await self._client.request("GET", f"/{name[0]}/{name[1]}", {"retention": ""})
        _expect(response, 200, 404)

    async def _list(self) -> None:
        bucket, rng = self._bucket(), self._rng
        prefix = rng.choice(["", "", "log/", "log/1/", "hot", "hot/", "pack/", "none"])
        after = rng.choice(["", "", "hot/b", "log/", f"log/1/{self._numbers[0]:06d}", "zz"])
        delimiter, limit = rng.choice(DELIMITERS), rng.choice([1, 7, 1000, 1000, 1000])
        began = self._ledger.next_event()
        shown, groups, more = await list_page(
            self._client, bucket, prefix=prefix, after=after, delimiter=delimiter, limit=limit
        )
        end = max([*shown, *groups]) if more else None
        for key in self._ledger.known_keys(bucket) | shown.keys():
            if not key.startswith(prefix) or key <= after:
                if key in shown:
                    raise Violation(f"{key} was listed with prefix {prefix!r} after {after!r}")
                continue
            group = group_of(key, prefix, delimiter)
            if group and key in shown:
                raise Violation(f"{key} was listed in addition to its common prefix {group}")
            if group in groups or (group and after.startswith(group)) or (end is not None and (group or key) > end):
                continue  # the page says nothing about this key
            self._ledger.record_listing((bucket, key), began, shown.get(key))

    # --- deletes, locks, buckets ---

    async def _delete(self) -> None:
        name = self._name() if self._rng.random() < 0.7 else self._known_or_hot_name()
        operation = self._ledger.begin(name, Verb.DELETE)
        response = await self._send(self._client, name, operation, "DELETE")
        self._ledger.end(operation, _outcome(response, {204: Outcome.DONE, 403: Outcome.LOCKED}))

    async def _delete_many(self) -> None:
        """Deletes the oldest entries, as trimming does, and a key that may not exist."""
        bucket = self._bucket()
        log = sorted(
            (key for key in self._ledger.known_keys(bucket) if key.startswith("log/")), key=lambda key: key[6:]
        )
        keys = [*log[: self._rng.choice([3, 30])], self._rng.choice(HOT), "never/there"]
        operations = {key: self._ledger.begin((bucket, key), Verb.DELETE) for key in keys}
        inner = "".join(f"<Object><Key>{escape(key)}</Key></Object>" for key in keys)
        body = f"<Delete>{inner}</Delete>".encode()
        try:
            response = await self._client.request("POST", f"/{bucket}", {"delete": ""}, body=body)
        except NotSent:
            for key, operation in operations.items():
                self._ledger.discard((bucket, key), operation)
            raise
        _expect(response, 200)
        root = ET.fromstring(response.body)
        done = {item.findtext(f"{_CONTENT}Key") for item in root.iter(f"{_CONTENT}Deleted")}
        refused = {item.findtext(f"{_CONTENT}Key") for item in root.iter(f"{_CONTENT}Error")}
        codes = {item.findtext(f"{_CONTENT}Code") for item in root.iter(f"{_CONTENT}Error")}
        if done & refused or done | refused != operations.keys() or codes - {"AccessDenied"}:
            raise Violation(f"the response to a delete of {keys} is {response.body!r}")
        for key, operation in operations.items():
            self._ledger.end(operation, Outcome.DONE if key in done else Outcome.LOCKED)

    async def _extend_lock(self) -> None:
        name = self._known_or_hot_name()
        if name[1].startswith("log/"):
            return
        seconds = _FAR_S + self._rng.uniform(0, 9999) if name[1].startswith("pack/") else self._rng.uniform(0.3, 2)
        until = _until(seconds)
        mode = self._rng.choice(["GOVERNANCE", "COMPLIANCE"])
        body = f"<Retention><Mode>{mode}</Mode><RetainUntilDate>{_iso(until)}</RetainUntilDate></Retention>".encode()
        operation = self._ledger.begin(name, Verb.LOCK, lock=until)
        response = await self._send(self._client, name, operation, "PUT", {"retention": ""}, body=body)
        if response.status == 400:
            self._discard_expired_lock(name, operation)
            return
        self._ledger.end(operation, _outcome(response, {200: Outcome.DONE, 403: Outcome.LOCKED, 404: Outcome.ABSENT}))

    async def _make_bucket(self) -> None:
        bucket = self._rng.choice(BUCKETS)
        self._ledger.requested_buckets.add(bucket)
        response = await self._client.request("PUT", f"/{bucket}")
        _expect(response, 200, 409)
        self._ledger.buckets.add(bucket)

    async def _send(
        self,
        client: Client,
        name: Name,
        operation: Operation,
        method: str,
        query: dict[str, str] | None = None,
        *,
        headers: dict[str, str] | None = None,
        body: bytes = b"",
    ) -> Response:
        try:
            return await client.request(method, f"/{name[0]}/{name[1]}", query, headers=headers, body=body)
        except NotSent:
            self._ledger.discard(name, operation)
            raise
        except NoResponse:
            if operation.verb is Verb.READ:  # it has no effect, and no response to verify
                self._ledger.discard(name, operation)
            raise


def observe(
    ledger: Ledger, response: Response, span: tuple[int, int] | None = None, *, head: bool = False
) -> Observation:
    """Returns what the response to a read shows. Raises Violation if the body does not match the ETag."""
    _expect(response, 206 if span else 200, 404)
    if response.status == 404:
        if not head and b"<Code>NoSuchKey</Code>" not in response.body:
            raise Violation(f"an existing bucket was not found: {response.body!r}")
        return Observation(None)
    whole = ledger.bodies.get(response.etag)
    if whole is None:
        raise Violation(f"an object that was never written: {response.etag}")
    if head:
        matches = int(response.headers["content-length"]) == len(whole)
    else:
        start, end = span or (0, len(whole))
        matches = response.body == whole[start:end]
    if not matches:
        raise Violation(f"the body does not match the ETag {response.etag}, {span}")
    until = response.headers.get("x-amz-object-lock-retain-until-date")
    return Observation(response.etag, round(datetime.fromisoformat(until).timestamp() * 1000) if until else 0)


async def list_page(client: Client, bucket: str, *, prefix: str, after: str, delimiter: str, limit: int) -> Page:
    """Returns objects, common prefixes, and whether more follow. Raises Violation if the page is not sorted."""
    query = {"list-type": "2", "prefix": prefix, "start-after": after, "delimiter": delimiter, "max-keys": str(limit)}
    response = await client.request("GET", f"/{bucket}", {name: value for name, value in query.items() if value})
    _expect(response, 200)
    root = ET.fromstring(response.body)
    shown = {
        item.findtext(f"{_CONTENT}Key") or "": ListedObject(
            (item.findtext(f"{_CONTENT}ETag") or "").strip('"'), int(item.findtext(f"{_CONTENT}Size") or 0)
        )
        for item in root.iter(f"{_CONTENT}Contents")
    }
    groups = [item.findtext(f"{_CONTENT}Prefix") or "" for item in root.iter(f"{_CONTENT}CommonPrefixes")]
    more = root.findtext(f"{_CONTENT}IsTruncated") == "true"
    count = len(list(root.iter(f"{_CONTENT}Contents"))) + len(groups)
    in_order = list(shown) == sorted(shown) and groups == sorted(set(groups))
    if not in_order or count != len(shown) + len(groups) or count > limit or (more and count < limit):
        raise Violation(f"the page is not sorted or has a wrong size: {response.body!r}")
    return shown, groups, more


def _outcome(response: Response, outcomes: dict[int, Outcome]) -> Outcome:
    _expect(response, *outcomes)
    return outcomes[response.status]


def _expect(response: Response, *statuses: int) -> None:
    if response.status not in statuses:
        raise Violation(f"unexpected status {response.status}: {response.body[:500]!r}")


async def _gather(*puts: Awaitable[None]) -> None:
    for result in await asyncio.gather(*puts, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


def _until(seconds: float) -> int:
    return int((time.time() + seconds) * 1000)


def _iso(until_ms: int) -> str:
    moment = datetime.fromtimestamp(until_ms // 1000, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{until_ms % 1000:03d}Z"


def _locking(seconds: float) -> tuple[dict[str, str], int]:
    if not seconds:
        return {}, 0
    until = _until(seconds)
    return {"x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": _iso(until)}, until
