"""Interprets the client library's errors: which results are definite, and which are unknown.

obstore maps the providers' responses to exceptions that are too general. Every 404 becomes FileNotFoundError, even if
the whole bucket is missing. Every 409 to a create becomes AlreadyExistsError, even AWS's "conflicting request, retry".
Both would break invariant 7 ("Unknown is an answer"): a deleted bucket would look like a log without entries, and an
empty slot would look taken. So the class of the exception is not used. The result is determined by the HTTP status and
the provider's error code, which obstore 0.12 includes in the text:

    ... Server returned non-2xx status code: 404 Not Found: <Error><Code>NoSuchKey</Code>...

| result | definite only for | sources |
|---|---|---|
| absent | 404 NoSuchKey (S3, GCS), 404 BlobNotFound (Azure) | S3 "Error responses"; Azure "Blob service error codes" |
| exists | 412 (S3, GCS), 409 BlobAlreadyExists (Azure)      | S3 "Conditional writes"; GCS "Request preconditions" |

A bulk delete reports each key in another form: ``... failed for key K: The specified blob does not exist. (code:
404)``. A range that starts past the end of the object is refused with 416, or by the library itself if the server sends
an invalid response (Azurite).

If a new version of the library changes the text, the result is Unknown, which is safe, and the conformance tests fail.

The text is never passed on, because it may contain a signed URL.

Azure fails a bulk delete for one missing key, so the keys are deleted again singly. Azurite's wrong answers to suffix
ranges and to ranges past the end count as "shorter than that".
"""

from __future__ import annotations

import os
import re
import ssl
from dataclasses import dataclass, field

from threefold.kernel.network.racing import FirewallRefusal
from threefold.storage.stores import hints

SILENT = "did not answer in time"
_NOT_REACHED = "cannot be reached"
BEHIND_FIREWALL = f"{_NOT_REACHED}: a firewall refuses the connection"
_STATUS = re.compile(r"Server returned non-2xx status code: (\d{3})")
_CODE = re.compile(r"<Code>([\w.]{1,64})</Code>")
_ONE_OF_MANY = re.compile(r"failed for key .*: (.*) \(code: (\w{1,64})\)")
_PAST_THE_END = "Wanted range starting at"
_OTHER_REASONS = {
    "Received non-partial response": "ignored the requested byte range",
    "Received redirect without LOCATION": "has its bucket in another region",
    "token request": "returned no access token",
}
_TRANSPORT = re.compile(r"HttpError \{\s*kind: (\w+)")
_OS_ERROR = re.compile(r"\bOs \{\s*code: (\d{1,4}),")
_TRANSPORT_REASONS = {
    "Timeout": SILENT,
    "Connect": _NOT_REACHED,
    "Interrupted": "closed the connection early",
    "Request": "closed the connection early",
    "Decode": "sent an incomplete response",
}


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed request. ``reason`` is a short phrase that follows the store's name, and contains no secret."""

    reason: str
    status: int = 0
    code: str = ""
    hint: str = ""  # how the user can solve it
    cause: str = field(default="", compare=False)  # the operating system's error

    @property
    def absent(self) -> bool:
        """Return whether the response proves that the bucket exists and the object does not."""
        return self.status == 404 and self.code in {"NoSuchKey", "BlobNotFound"}

    @property
    def exists(self) -> bool:
        """Return whether the response proves that a create has found an existing object."""
        return self.status == 412 or (self.status == 409 and self.code == "BlobAlreadyExists")

    @property
    def silent(self) -> bool:
        """Return whether the request timed out. Another request would then probably time out too."""
        return self.reason == SILENT

    @property
    def unreachable(self) -> bool:
        """Return whether there was no connection or no response. An unintelligible response is a response."""
        return self.silent or self.reason.startswith(_NOT_REACHED)

    @property
    def throttled(self) -> bool:
        """Return whether the server limits the request rate. Some allow one write per second to the same key."""
        return self.status in {429, 503}

    @property
    def full(self) -> bool:
        """Return whether the store has no room for a write. hints.py knows how the providers say that."""
        return self.hint == hints.FULL

    @property
    def damaged(self) -> bool:
        """Return whether the server reports that its copy of the object is damaged.

        Only `threefold storage serve` reports this (server/app.py).
        """
        return self.status == 500 and self.code == "ObjectDamaged"

    @property
    def past_the_end(self) -> bool:
        """Return whether the object exists, but ends before the requested range starts."""
        return self.status == 416


def of_status(status: int, text: str) -> Failure:
    """Convert an HTTP response whose status is not 2xx to a Failure with a hint. ``text`` is the response's body."""
    code = _CODE.search(text)
    word = code[1] if code is not None else ""
    return Failure(f"answered {status} {word}".rstrip(), status, word, hints.of_answer(status, word, text))


def not_connected(error: OSError) -> Failure:
    """Convert the error of a direct connection (http_pool.py, s3_lock.py) that could not be opened to a Failure."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason, hint = hints.of_certificate(error.verify_message)
        return Failure(reason, hint=hint)
    if isinstance(error, ssl.SSLError):
        return Failure("does not speak TLS", hint=hints.NO_TLS)
    if isinstance(error, FirewallRefusal):
        return Failure(BEHIND_FIREWALL, hint=hints.FIREWALL)
    # asyncio replaces the text of an error by the address. The errors of the resolver have negative numbers.
    cause = error.strerror or ""
    if error.errno and error.errno > 0:
        cause = os.strerror(error.errno)
    reason = SILENT if isinstance(error, TimeoutError) else _NOT_REACHED
    return Failure(reason, cause=cause)


def failure_of(error: Exception) -> Failure:
    """Convert an exception of obstore to a Failure, by the HTTP status and the error code in its text."""
    if isinstance(error, TimeoutError):
        return Failure(SILENT)
    text, _, debug = str(error).partition("\n\nDebug source:")
    status = _STATUS.search(text)
    if status is not None:
        return of_status(int(status[1]), text[status.end() :])
    one_of_many = _ONE_OF_MANY.search(text)
    if one_of_many is not None:
        if one_of_many.groups() == ("The specified blob does not exist.", "404"):
            return Failure("answered 404 BlobNotFound", 404, "BlobNotFound")
        return Failure(f"answered {one_of_many[2]}")
    if _PAST_THE_END in text:
        return Failure("has an object that ends before the requested range", 416)
    transport = _TRANSPORT.search(debug)
    if transport is not None:
        reason, hint = hints.of_connection(debug)
        reason = reason or _TRANSPORT_REASONS.get(transport[1], "closed the connection early")
        number = _OS_ERROR.search(debug)
        cause = os.strerror(int(number[1])) if number else ""
        return Failure(reason, hint=hint, cause=cause)
    for words, reason in _OTHER_REASONS.items():
        if words in text:
            return Failure(reason, 301 if "redirect" in words else 0)
    return Failure(f"failed with {type(error).__name__}")
