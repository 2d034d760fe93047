"""Parses and formats S3's errors, names, ranges, locks and XML (Amazon S3 API Reference). Pure.

Keys are never used as file paths: a small object is stored in the journal, a large one in a file with a random name.
So ``..``, ``//`` and a leading ``/`` have no special meaning, and no key can address a file outside the data folder.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import unquote_to_bytes
from xml.etree import ElementTree as ET
from xml.sax.saxutils import escape

KEY_BYTES_MAX = 1024
_BUCKET = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]", re.ASCII)
_RANGE = re.compile(r"bytes=(\d{0,19})-(\d{0,19})", re.ASCII)
_NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
_DELETE_MAX = 1000
_NOT_IN_XML = re.compile("[\x00-\x08\x0a-\x1f\ufffe\uffff]")  # XML 1.0 cannot represent them, so listings would fail


class S3Error(Exception):
    """An error that is sent to the client as an S3 error response. ``details`` are further elements of its XML."""

    def __init__(self, status: int, code: str, message: str, details: tuple[tuple[str, str], ...] = ()) -> None:
        """Describe the response: ``status`` is its HTTP status, and ``code`` S3's name for the error."""
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.details = details


def bad_request(message: str, code: str = "InvalidArgument") -> S3Error:
    """Build the error 400 for an invalid request, with S3's error ``code``."""
    return S3Error(400, code, message)


def no_such_bucket() -> S3Error:
    """Build the error 404 for a missing bucket."""
    return S3Error(
        404, "NoSuchBucket", "the bucket does not exist: check its name, and whether the server's disk was emptied"
    )


def no_such_key() -> S3Error:
    """Build the error 404 for a missing object."""
    return S3Error(404, "NoSuchKey", "the key does not exist")


def precondition_failed() -> S3Error:
    """Build the error 412 for a request whose If-None-Match or If-Match does not hold."""
    return S3Error(412, "PreconditionFailed", "the object exists already, or its ETag is not the expected one")


def locked() -> S3Error:
    """Build the error 403 for a request that an object's retention lock forbids."""
    return S3Error(403, "AccessDenied", "the object is under retention lock")


def disk_full() -> S3Error:
    """Build the error 507 for a write that the disk has no room for."""
    return S3Error(507, "InsufficientStorage", "the disk is nearly full: reads and deletes still work")


def slow_down() -> S3Error:
    """Build the error 503 that tells a client to retry later, because the server is at one of its limits."""
    return S3Error(503, "SlowDown", "too many concurrent requests: retry later")


def check_bucket(name: str) -> str:
    """Return ``name`` if it is a valid bucket name, and raise S3Error otherwise."""
    if not _BUCKET.fullmatch(name) or ".." in name:
        raise bad_request("invalid bucket name: use 3 to 63 characters of a-z, 0-9, - and .", "InvalidBucketName")
    return name


def check_key(key: str) -> str:
    """Return ``key`` if it is a valid object key. Raises S3Error if it is empty, too long, or unfit for XML."""
    if not key:
        raise bad_request("the key is empty")
    if len(key.encode()) > KEY_BYTES_MAX:
        raise bad_request(f"the key is longer than {KEY_BYTES_MAX} bytes", "KeyTooLongError")
    if _NOT_IN_XML.search(key):
        raise bad_request("the key contains a control character")
    return key


def decode(raw: str) -> str:
    """Decode the percent-encoding of a part of the URL. Raises S3Error if the result is not UTF-8."""
    if "%" not in raw and raw.isascii():
        return raw
    try:
        return unquote_to_bytes(raw.encode("latin-1")).decode()
    except UnicodeDecodeError:
        raise bad_request("the URL is not UTF-8", "InvalidURI") from None


def split_path(raw: str) -> tuple[str, str]:
    """Split ``/bucket/key`` into bucket and key. Either may be empty."""
    bucket, _, key = raw.removeprefix("/").partition("/")
    return decode(bucket), decode(key)


def parse_query(raw: str) -> dict[str, str]:
    """Parse a URL's query string into its decoded parameters. Of a repeated name, the last value counts."""
    query = {}
    for part in raw.split("&") if raw else ():
        name, _, value = part.partition("=")
        query[decode(name)] = decode(value.replace("+", " "))
    return query


def parse_range(header: str | None, size: int) -> tuple[int, int] | None:
    """Parse a Range header for an object of ``size`` bytes, and return the range as [start, end).

    Returns None for the whole object, if the header is missing or invalid (RFC 9110, 14.1.2). Raises S3Error if the
    range has no byte of the object.
    """
    match = _RANGE.fullmatch(header) if header else None
    if match is None or match.groups() == ("", ""):
        return None
    first, last = match.groups()
    if not first:
        start, end = max(0, size - int(last)), size
    else:
        start, end = int(first), min(size, int(last) + 1) if last else size
        if last and int(last) < start:
            return None
    if start >= size or start == end:
        raise S3Error(416, "InvalidRange", f"the object has {size} bytes")
    return start, end


@dataclass(frozen=True, slots=True)
class Precondition:
    """The condition of a write, from its headers If-None-Match and If-Match.

    With ``create``, the object must not exist. With ``etag``, the object must have this ETag, and "*" matches any.
    """

    create: bool = False
    etag: str | None = None

    def holds(self, etag: str | None) -> bool:
        """Return whether the write is allowed if the existing object has this ETag, which is None if there is none."""
        if self.create:
            return etag is None
        return self.etag is None or (etag is not None and self.etag in {"*", etag})


def put_condition(headers: Mapping[str, str]) -> Precondition:
    """Parse the headers If-None-Match and If-Match of a write. Raises S3Error for an If-None-Match other than *."""
    none_match, match = headers.get("if-none-match"), headers.get("if-match")
    if none_match is not None and none_match.strip() != "*":
        raise S3Error(501, "NotImplemented", "a write supports only * in if-none-match")
    return Precondition(create=none_match is not None, etag=match.strip().strip('"') if match is not None else None)


def parse_lock(headers: Mapping[str, str], now: datetime) -> tuple[str, int]:
    """Parse the retention lock that a put's headers request, and return its mode and its end in ms since 1970.

    Returns ("", 0) without a lock. Raises S3Error for an invalid lock, and for a legal hold.
    """
    mode = headers.get("x-amz-object-lock-mode", "")
    until = headers.get("x-amz-object-lock-retain-until-date", "")
    if headers.get("x-amz-object-lock-legal-hold", "OFF") != "OFF":
        raise S3Error(501, "NotImplemented", "legal hold is not supported: use a retention lock")
    if not mode and not until:
        return "", 0
    if mode not in {"GOVERNANCE", "COMPLIANCE"} or not until:
        raise bad_request("a lock needs a mode (GOVERNANCE or COMPLIANCE) and a retain-until-date")
    try:
        moment = datetime.fromisoformat(until)
    except ValueError:
        raise bad_request("invalid retain-until-date: use ISO 8601") from None
    if moment.tzinfo is None:
        raise bad_request("the retain-until-date has no time zone")
    if moment <= now:
        raise bad_request("the retain-until-date must be in the future")
    # Rounded up: a lock never ends early.
    return mode, int(moment.timestamp() * 1000) + 1


def parse_retention(document: bytes, now: datetime) -> tuple[str, int]:
    """Parse the body of PutObjectRetention. Returns the same as `parse_lock`, but raises S3Error without a lock."""
    root = _parse(document)
    fields = {_local(part): (part.text or "").strip() for part in root}
    lock = parse_lock(
        {
            "x-amz-object-lock-mode": fields.get("Mode", ""),
            "x-amz-object-lock-retain-until-date": fields.get("RetainUntilDate", ""),
        },
        now,
    )
    if not lock[0]:
        raise bad_request("a retention needs a mode and a date", "MalformedXML")
    return lock


def retention_xml(mode: str, until_ms: int) -> bytes:
    """Build the XML response to GetObjectRetention, with the lock's mode and its end."""
    until = f"<Mode>{mode}</Mode><RetainUntilDate>{iso(until_ms)}</RetainUntilDate>"
    return f'<?xml version="1.0" encoding="UTF-8"?><Retention xmlns="{_NAMESPACE}">{until}</Retention>'.encode()


def no_lock() -> S3Error:
    """Build the error 404 for a request for the retention lock of an object that has none."""
    return S3Error(404, "NoSuchObjectLockConfiguration", "the object has no retention lock")


def iso(moment_ms: int) -> str:
    """Format a time in milliseconds since 1970 as S3 does, such as ``2026-01-31T12:00:00.000Z``."""
    moment = datetime.fromtimestamp(moment_ms / 1000, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{moment_ms % 1000:03d}Z"


def error_xml(error: S3Error, resource: str) -> bytes:
    """Build the XML body of an error response. ``resource`` is the path of the failed request."""
    fields = (("Code", error.code), ("Message", error.message), ("Resource", resource), *error.details)
    return _document("Error", fields, namespace=False)


def _document(root: str, fields: Iterable[tuple[str, str]], inner: str = "", *, namespace: bool = True) -> bytes:
    """Build an XML document whose ``root`` has an element for each of ``fields``, and then the XML text ``inner``."""
    text = "".join(f"<{name}>{escape(value)}</{name}>" for name, value in fields)
    spec = f' xmlns="{_NAMESPACE}"' if namespace else ""
    return f'<?xml version="1.0" encoding="UTF-8"?>\n<{root}{spec}>{text}{inner}</{root}>'.encode()


def list_xml(
    fields: Iterable[tuple[str, str]], contents: Iterable[tuple[str, int, int, str]], prefixes: Iterable[str]
) -> bytes:
    """Build the XML response to ListObjectsV2.

    ``contents`` has the key, the modification time in ms, the size and the ETag of each object.
    """
    inner = "".join(
        f"<Contents><Key>{escape(key)}</Key><LastModified>{iso(modified)}</LastModified>"
        f"<ETag>&quot;{etag}&quot;</ETag><Size>{size}</Size><StorageClass>STANDARD</StorageClass></Contents>"
        for key, modified, size, etag in contents
    )
    inner += "".join(f"<CommonPrefixes><Prefix>{escape(text)}</Prefix></CommonPrefixes>" for text in prefixes)
    return _document("ListBucketResult", fields, inner)


def buckets_xml(names: Iterable[str]) -> bytes:
    """Build the XML response to ListBuckets."""
    inner = "".join(
        f"<Bucket><Name>{name}</Name><CreationDate>{iso(0)}</CreationDate></Bucket>" for name in sorted(names)
    )
    return _document("ListAllMyBucketsResult", (), f"<Buckets>{inner}</Buckets>")


def upload_xml(root: str, bucket: str, key: str, *fields: tuple[str, str]) -> bytes:
    """Build the XML response to the start or the completion of a multipart upload, with the element ``root``."""
    return _document(root, (("Bucket", bucket), ("Key", key), *fields))


def deleted_xml(deleted: Iterable[str], errors: Iterable[tuple[str, S3Error]]) -> bytes:
    """Build the XML response to DeleteObjects, with the deleted keys and the keys that failed."""
    inner = "".join(f"<Deleted><Key>{escape(key)}</Key></Deleted>" for key in deleted)
    inner += "".join(
        f"<Error><Key>{escape(key)}</Key><Code>{error.code}</Code><Message>{escape(error.message)}</Message></Error>"
        for key, error in errors
    )
    return _document("DeleteResult", (), inner)


def parse_delete(body: bytes) -> tuple[list[str], bool]:
    """Parse the body of DeleteObjects. Returns the keys, and whether the response is to list only errors."""
    root = _parse(body)
    keys = [_text(item, "Key") for item in root if _local(item) == "Object"]
    if not keys or len(keys) > _DELETE_MAX:
        raise bad_request(f"a request deletes 1 to {_DELETE_MAX} keys", "MalformedXML")
    return keys, any(_local(item) == "Quiet" and (item.text or "").strip() == "true" for item in root)


def parse_complete(body: bytes) -> list[tuple[int, str]]:
    """Parse the body of CompleteMultipartUpload, and return the number and the ETag of each part, in order."""
    try:
        parts = [
            (int(_text(item, "PartNumber")), _text(item, "ETag").strip('"'))
            for item in _parse(body)
            if _local(item) == "Part"
        ]
    except ValueError:
        raise bad_request("invalid part number", "MalformedXML") from None
    if not parts:
        raise bad_request("the list of parts is empty", "MalformedXML")
    return parts


def _parse(body: bytes) -> ET.Element:
    """Parse an XML request body. Raises S3Error if it is invalid or has declarations, which could define entities."""
    try:
        text = body.decode()
        # Reject document types, so that no entity is expanded or fetched. Reject NUL, because the parser would detect
        # UTF-16, where this check does not find "<!".
        if "<!" in text or "\0" in text:
            raise bad_request("this XML must not contain declarations", "MalformedXML")
        return ET.fromstring(text)  # noqa: S314 - without a DTD there is nothing to expand
    except (ET.ParseError, UnicodeDecodeError):
        raise bad_request("the body is not valid XML", "MalformedXML") from None


def _local(element: ET.Element) -> str:
    """Return the name of an XML element without its namespace."""
    return element.tag.rpartition("}")[2]


def _text(element: ET.Element, name: str) -> str:
    """Return the text of the XML element's child ``name``. Raises S3Error if there is no such child."""
    for child in element:
        if _local(child) == name:
            return child.text or ""
    raise bad_request(f"{name} is missing", "MalformedXML")
