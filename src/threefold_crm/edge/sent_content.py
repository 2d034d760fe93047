"""The text and the files in the body of a deferred request, for its title and for keeping a rejected one. Pure."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from python_multipart.multipart import MultipartParser, parse_options_header

from threefold_crm.model.file_names import safe_name, safe_type

JSON: Final = "application/json"
FORM: Final = "application/x-www-form-urlencoded"
MULTIPART: Final = "multipart/form-data"
BYTES: Final = "application/octet-stream"
_MAX_FIELDS: Final = 200
_MAX_TITLE: Final = 80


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
