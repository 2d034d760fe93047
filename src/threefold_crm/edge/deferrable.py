"""Which requests may be deferred, and the format in which they are stored. Pure.

While the database takes no writes, some requests are accepted and stored as *intakes*. Only requests that add something
and do not depend on data that may have changed can be deferred: a new query, request or interaction, an answer to a
case, a telephone call, a note, or a file.

The name of an intake is derived from its author and its Idempotency-Key, or without a key from its proof, which is used
once. So a repeated request finds the same intake, on any edge process and after a restart.

An envelope contains its body, or names the pieces of a larger one (deferred_requests.py). Version 1 is for the requests
that every build can file. An earlier build leaves an envelope of version 2 on the stores.

`content_of` reads the text and the files in the body, for the request's title and for keeping a rejected one.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode
from uuid import UUID

from python_multipart.multipart import MultipartParser, parse_options_header

from threefold.kernel.errors import Damaged
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import LINKABLE
from threefold_crm.model.safe_file_names import safe_name, safe_type

JSON: Final = "application/json"
FORM: Final = "application/x-www-form-urlencoded"
MULTIPART: Final = "multipart/form-data"
BYTES: Final = "application/octet-stream"
_MAX_FIELDS: Final = 200
_MAX_TITLE: Final = 80

MAX_BYTES: Final = 128 * 1024  # of one intake without files; six times the longest text of a case
MAX_BYTES_WITH_FILES: Final = 64 * 2**20
PIECE_BYTES: Final = 2**20
MAX_PER_DEVICE: Final = 30
MAX_PER_CUSTOMER: Final = 60
MAX_PER_EMPLOYEE: Final = 600  # of one employee, who also enters the queries of customers
MAX_WAITING: Final = 5_000
MAX_WAITING_BYTES: Final = 64 * 2**20
# Of the bodies in pieces. They are counted separately, so that files cannot take the room for texts.
MAX_LARGE_BYTES_PER_CUSTOMER: Final = 256 * 2**20
MAX_LARGE_BYTES: Final = 2 * 2**30

_ID: Final = r"[0-9a-fA-F-]{36}"
_VERSION_1_PATHS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        r"/api/v1/(?:queries|requests|interactions)",
        rf"/api/v1/(?:queries|requests)/{_ID}/answers",
        r"/report",
        rf"/cases/(?:queries|requests)/{_ID}/answer",
        r"/records/(?:queries|requests|interactions)",
        rf"/records/(?:queries|requests|contacts)/{_ID}/answer",
    )
)
_PATHS: Final = (
    *_VERSION_1_PATHS,
    re.compile(rf"/records/(?:{'|'.join(LINKABLE)})/{_ID}/files"),
    re.compile(rf"/records/accounts/{_ID}/notes"),
    re.compile(r"/call"),
)
_UPLOAD_PATH: Final = re.compile(rf"/api/v1/(?:{'|'.join(LINKABLE)})/{_ID}/attachments(?:\?.*)?")
_TICK: Final = timedelta(microseconds=1)


@dataclass(frozen=True, slots=True)
class SentFile:
    """A file in the body of a deferred request.

    ``pieces`` are views of the request's body, so that the file is not copied until its content is needed.
    """

    name: str
    media_type: str
    pieces: list[memoryview]

    @property
    def size(self) -> int:
        return sum(map(len, self.pieces))


@dataclass(frozen=True, slots=True)
class SentContent:
    """The body of a deferred request, separated into its text and its files.

    ``text`` is the body without its files, in the format ``media_type``.
    """

    media_type: str
    text: str
    files: list[SentFile] = field(default_factory=list)

    @property
    def title(self) -> str:
        """The subject, the beginning of the text, or the names of the files."""
        title = ""
        with suppress(ValueError, AttributeError, RecursionError):
            is_json = bare_type(self.media_type) == JSON
            record: Any = json.loads(self.text) if is_json else dict(parse_qsl(self.text, max_num_fields=_MAX_FIELDS))
            title = " ".join(str(record.get("subject") or record.get("body") or "").split())
        title = title or ", ".join(file.name for file in self.files)
        return title if len(title) <= _MAX_TITLE else title[: _MAX_TITLE - 1] + "…"


def bare_type(media_type: str) -> str:
    """The media type without parameters."""
    return media_type.partition(";")[0].strip().lower()


def content_of(target: str, media_type: str, body: bytes) -> SentContent:
    """Separate the text from the files. Of an invalid form, the parts before the error are returned."""
    given_name = dict(parse_qsl(target.partition("?")[2])).get("name", "")
    if bare_type(media_type) == BYTES:
        return SentContent(FORM, "", [SentFile(safe_name(given_name), BYTES, [memoryview(body)])])
    if bare_type(media_type) != MULTIPART:
        return SentContent(media_type, body.decode(errors="replace").replace("\0", ""))
    fields, files = [], []
    for part in _parts(media_type, body):
        options = parse_options_header(part.headers.get("content-disposition", ""))[1]
        if b"filename" not in options:
            fields.append((_text(options.get(b"name", b"")), _text(b"".join(part.pieces))))
        elif part.pieces:
            name = safe_name(given_name or _text(options[b"filename"]))
            files.append(SentFile(name, safe_type(part.headers.get("content-type", "")), part.pieces))
    return SentContent(FORM, urlencode(fields), files)


def _text(raw: bytes) -> str:
    return raw.decode(errors="replace")


@dataclass(slots=True)
class _Part:
    headers: dict[str, str] = field(default_factory=dict)
    pieces: list[memoryview] = field(default_factory=list)


def _parts(media_type: str, body: bytes) -> list[_Part]:
    parts: list[_Part] = []
    name, value = bytearray(), bytearray()

    def end_header() -> None:
        parts[-1].headers[name.decode("latin-1").lower()] = value.decode("latin-1")
        name.clear()
        value.clear()

    callbacks: Any = {
        "on_part_begin": lambda: parts.append(_Part()),
        "on_header_field": lambda data, start, end: name.extend(data[start:end]),
        "on_header_value": lambda data, start, end: value.extend(data[start:end]),
        "on_header_end": end_header,
        "on_part_data": lambda data, start, end: parts[-1].pieces.append(memoryview(data)[start:end]),
    }
    with suppress(ValueError, KeyError):
        MultipartParser(parse_options_header(media_type)[1][b"boundary"], callbacks).write(body)
    return parts


def deferrable(method: str, target: str, media_type: str) -> bool:
    """Whether the request may be deferred. ``target``: path and query; only an upload may have a query."""
    if method != "POST":
        return False
    if _UPLOAD_PATH.fullmatch(target):
        return bare_type(media_type) in {MULTIPART, BYTES}
    return bare_type(media_type) in {JSON, FORM, MULTIPART} and any(path.fullmatch(target) for path in _PATHS)


def max_bytes(media_type: str) -> int:
    """The size limit of a deferred request's body."""
    return MAX_BYTES_WITH_FILES if bare_type(media_type) in {MULTIPART, BYTES} else MAX_BYTES


def name_of(user: UUID, key: str, proof: UUID) -> UUID:
    """The name of the intake. ``key``: the Idempotency-Key; "" if the request has none."""
    record = b"key\0" + key.encode() if key else b"proof\0" + proof.bytes
    return _derive_id(user.bytes + record)


def _derive_id(record: bytes) -> UUID:
    return UUID(bytes=sha256(b"threefold intake\0" + record).digest()[:16], version=5)


@dataclass(frozen=True, slots=True)
class Envelope:
    """One deferred request. ``taken``: when it was accepted; also defines the order of its author's requests.

    If the body is stored in pieces, ``pieces`` is the beginning of their names, and ``body_digest`` its SHA-256.
    """

    id: UUID
    user: UUID
    device: UUID | None
    customer: bool
    method: str
    target: str
    media_type: str
    body: bytes
    key: str  # the Idempotency-Key, or ""
    proof: UUID
    forget_at: datetime
    taken: datetime
    title: str
    size: int
    pieces: str = ""
    body_digest: str = ""

    @property
    def digest(self) -> bytes:
        return bytes.fromhex(self.body_digest) if self.pieces else sha256(self.body).digest()

    @property
    def piece_names(self) -> list[str]:
        count = -(-self.size // PIECE_BYTES) if self.pieces else 0
        return [f"{self.pieces}.{number}" for number in range(count)]

    def for_storing(self, attempt: str) -> Envelope:
        """The envelope, with names for the pieces if its body is large. ``attempt``: a new random id."""
        if self.size <= MAX_BYTES:
            return self
        return replace(self, pieces=f"{self.id}.{attempt}", body_digest=sha256(self.body).hexdigest())

    @property
    def asked(self) -> bytes:
        """The digest of method, target and body: equal for two copies of the same request."""
        return sha256(b"\0".join((self.method.encode(), self.target.encode(), self.digest))).digest()

    @property
    def filed_under(self) -> str:
        """The idempotency key under which the database keeps the answer."""
        return self.key or f"intake:{self.id}"

    def same(self, body: bytes) -> bool:
        """Whether ``body`` is a copy of this request; the time of acceptance may differ."""
        try:
            other = Envelope.decode(body)
        except Damaged:
            return False
        return (other.id, other.user, other.asked) == (self.id, self.user, self.asked)

    def without_body(self) -> Envelope:
        """The envelope without the body, to keep in memory."""
        return replace(self, body=b"")

    def encode(self) -> bytes:
        record = asdict(self) | {"body": "" if self.pieces else b64encode(self.body).decode(), "version": 2}
        text_only = not self.pieces and bare_type(self.media_type) in {JSON, FORM}
        if text_only and any(path.fullmatch(self.target) for path in _VERSION_1_PATHS):
            record["version"] = 1
            del record["pieces"], record["body_digest"]
        return json.dumps(record, default=str).encode()

    @classmethod
    def decode(cls, body: bytes) -> Envelope:
        """Read an envelope from its stored bytes. Raises Damaged if they are invalid or of an unknown version."""
        try:
            record: dict[str, Any] = json.loads(body)
            if record.pop("version") not in {1, 2}:
                raise Damaged("the intake was written by a different version", hint="let that version process it")
            for name in ("id", "user", "proof"):
                record[name] = UUID(record[name])
            record["device"] = UUID(record["device"]) if record["device"] not in {None, "None"} else None
            for name in ("taken", "forget_at"):
                record[name] = datetime.fromisoformat(record[name])
            return cls(**record | {"body": b64decode(record["body"])})
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
            raise Damaged("invalid intake") from error


def choose_copy(copies: Iterable[bytes]) -> tuple[Envelope, list[Envelope]]:
    """Choose one request from the copies on the stores: the one on most stores, and of equal ones the earliest.

    Also returns the different requests that were sent under the same key, each once and with a new name. One of them
    may have been confirmed to its author, with the copy that would show this on an unavailable store. So they are not
    dropped, but shown to employees. Raises Damaged if no copy is valid.
    """
    found: list[Envelope] = []
    for body in copies:
        try:
            found.append(Envelope.decode(body))
        except Damaged:
            continue
    if not found:
        raise Damaged("no copy of the intake is valid")
    asked = [each.asked for each in found]
    found.sort(key=lambda each: (-asked.count(each.asked), each.taken, each.asked))
    others = {each.asked: each for each in found if each.asked != found[0].asked}
    return found[0], [replace(each, id=_derive_id(each.id.bytes + each.asked)) for each in others.values()]


def acceptance_time(now: datetime, before: Iterable[datetime]) -> datetime:
    """The time of acceptance: ``now``, but later than all earlier requests of the author.

    The clocks of two edge processes may differ.
    """
    return max([now, *(each + _TICK for each in before)])


def title_of(media_type: str, body: bytes, target: str = "") -> str:
    """The title for display: the subject, the beginning of the text, or the names of the files."""
    return content_of(target, media_type, body).title


def check_same(mine: Envelope, stands: Envelope) -> None:
    """Check that a repeated request is the same as the stored request ``stands``, and from the same user.

    Raises Invalid if the Idempotency-Key was used for another request.
    """
    if (mine.user, mine.asked) != (stands.user, stands.asked):
        raise Invalid(
            "this Idempotency-Key was used for another request",
            {"Idempotency-Key": "used before, with another address or body"},
            hint="make a new key for each change",
        )
