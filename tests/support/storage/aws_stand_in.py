"""A bucket with versions that does what AWS documents, and no local product does. It checks no signature.

It dates a multipart upload by its beginning, denies one by the policy's condition, and takes any number of markers.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import islice
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.support.storage.store_servers import tutorial_documents
from threefold.storage.stores.address import StoreConfig

_ROOT = "crm/crm/"
_DENIED = (403, "<Error><Code>AccessDenied</Code></Error>")


@dataclass(frozen=True)
class _Version:
    at: datetime
    body: bytes | None  # None is a delete marker
    tag: str


def _xml(value: Any) -> str:
    if isinstance(value, dict):
        return "".join(f"<{name}>{_xml(each)}</{name}>" for name, each in value.items())
    return str(value).lower() if isinstance(value, bool) else str(value)


class AwsBucket(ThreadingHTTPServer):
    """It has the tutorial's rules and policy. ``before_page`` is called before each page that continues a listing."""

    def __init__(self, name: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.config = StoreConfig(name, "s3://acme-dr/crm/crm", f"http://127.0.0.1:{self.server_port}", "site", "key")
        self.rules, self.policy = tutorial_documents()
        self.product = "AmazonS3"
        self.versions: dict[str, list[_Version]] = {}  # the oldest first
        self.unfinished: set[str] = set()
        self.listings = 0
        self.before_page = lambda: None

    def add(self, key: str, body: bytes | None, at: datetime | None = None, *, in_parts: bool = False) -> str:
        versions = self.versions.setdefault(_ROOT + key, [])
        versions.append(_Version(at or datetime.now(UTC), body, "0" * 32 + ("-2" if in_parts else "")))
        return str(len(versions))

    def answer(self, method: str, key: str, query: dict[str, str], body: bytes) -> tuple[Any, ...]:
        """Return the status, the body, and the id of a new version."""
        if "uploads" in query:
            return self._begin_upload(key)
        if "uploadId" in query:
            self.unfinished.discard(key)
            return 204, ""
        if method == "GET" and "lifecycle" in query:
            rules = "".join(_xml({"Rule": each}) for each in self.rules["Rules"])
            return 200, f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>"
        if method == "GET":
            return 200, self.versions[key][int(query["versionId"]) - 1].body if key else self._page(query)
        if not key or "versionId" in query:
            return _DENIED
        return 200, "", self.add(key.removeprefix(_ROOT), body if method == "PUT" else None)

    def _begin_upload(self, key: str) -> tuple[int, str]:
        denial = ("Deny", "s3:PutObject", "arn:aws:s3:::acme-dr/*", {"Bool": {"s3:ObjectCreationOperation": "false"}})
        fields = ("Effect", "Action", "Resource", "Condition")
        if any(tuple(map(each.get, fields)) == denial for each in self.policy["Statement"]):
            return _DENIED
        self.unfinished.add(key)
        return 200, _xml({"InitiateMultipartUploadResult": {"UploadId": "an/upload"}})

    def _page(self, query: dict[str, str]) -> str:
        self.listings += 1
        if "key-marker" in query:
            self.before_page()
        limit = int(query["max-keys"])
        rows = list(islice(self._rows(query), limit + 1))
        head: dict[str, Any] = {"IsTruncated": len(rows) > limit}
        if len(rows) > limit:
            head |= {"NextKeyMarker": rows[limit - 1][0], "NextVersionIdMarker": rows[limit - 1][1]}
        return f"<ListVersionsResult>{_xml(head)}{''.join(_xml(row[2]) for row in rows[:limit])}</ListVersionsResult>"

    def _rows(self, query: dict[str, str]) -> Iterator[tuple[str, str, dict[str, Any]]]:
        prefix, after = query["prefix"], query.get("key-marker", "")
        last_folder = after
        for key in sorted(each for each in self.versions if each.startswith(prefix) and each >= after):
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                if last_folder != (last_folder := f"{prefix}{name}/"):
                    yield last_folder, "", {"CommonPrefixes": {"Prefix": last_folder}}
                continue
            versions = self.versions[key]
            newest = int(query.get("version-id-marker", 1)) - 1 if key == after else len(versions)
            for number in range(newest, 0, -1):
                each = versions[number - 1]
                fields = {"Key": key, "VersionId": number, "IsLatest": number == len(versions)}
                fields |= {"LastModified": each.at.isoformat()}
                if each.body is None:
                    yield key, str(number), {"DeleteMarker": fields}
                else:
                    yield key, str(number), {"Version": fields | {"Size": len(each.body), "ETag": f'"{each.tag}"'}}


class _Handler(BaseHTTPRequestHandler):
    server: AwsBucket

    def answer(self) -> None:
        url = urlsplit(self.path)
        key, query = unquote(url.path)[1:].partition("/")[2], dict(parse_qsl(url.query, keep_blank_values=True))
        sent = self.rfile.read(int(self.headers.get("content-length", 0)))
        status, reply, *versions = self.server.answer(self.command, key, query, sent)
        body = reply.encode() if isinstance(reply, str) else reply
        self.send_response(status)
        for version in versions:
            self.send_header("x-amz-version-id", version)
            self.send_header("etag", '"0"')
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = answer  # noqa: N815

    def version_string(self) -> str:
        return self.server.product

    def log_message(self, *_: Any) -> None:
        """Log nothing."""


@contextmanager
def aws_bucket(name: str = "S3") -> Iterator[AwsBucket]:
    with AwsBucket(name) as bucket:
        threading.Thread(target=bucket.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
