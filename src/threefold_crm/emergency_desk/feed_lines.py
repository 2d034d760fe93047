"""Unpacks a feed, and checks each of its lines, so that one invalid row cannot fail the others. Pure.

The site checks its rows too, but it may run another release. A row that the desk cannot store becomes the same mark
that the site sends for an invalid row (kernel/protocols/desk_protocol.py).
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Callable, Iterator
from datetime import date
from typing import Any, Final

from threefold.kernel.errors import BadInput
from threefold.kernel.protocols.desk_protocol import LEFT_OUT, MAX_CENTS, ORDERS_INCOMPLETE, mark_of
from threefold_crm.model.phone_numbers import SEPARATOR

_PIECE_BYTES: Final = 2**20
_MAX_UNPACKED_BYTES: Final = 2**30
_STORABLE: Final = r"[^\x00\ud800-\udfff]"
_PRINTABLE: Final = r"[^\x00-\x1f\ud800-\udfff]"
_OTHER_PHONE: Final = r"[^;\x00-\x1f\ud800-\udfff]{1,40}"

_Check = Callable[[Any], bool]


def _text(pattern: str) -> _Check:
    compiled = re.compile(pattern)
    return lambda value: isinstance(value, str) and compiled.fullmatch(value) is not None


def _is_day(value: Any) -> bool:
    try:
        return bool(date.fromisoformat(value).isoformat() == value)
    except (TypeError, ValueError):
        return False


_CHECKS: Final[dict[str, dict[str, _Check]]] = {
    "customers": {
        "id": _text(f"{_STORABLE}{{1,200}}"),
        **dict.fromkeys(("name", "company", "city"), _text(f"{_PRINTABLE}{{1,200}}")),
        "email": _text(f"(?=.+@.){_PRINTABLE}{{1,200}}"),
        "phone": _text(f"{_PRINTABLE}{{1,40}}"),
        "other_phones": _text(f"{_OTHER_PHONE}(?:{SEPARATOR}{_OTHER_PHONE}){{0,19}}"),
        "language": _text(f"{_PRINTABLE}{{1,10}}"),
        "country": _text("[A-Z]{2}"),
        **dict.fromkeys(("blocked", "erased"), lambda value: isinstance(value, bool)),
    },
    "orders": {
        "id": _text(f"{_STORABLE}{{1,200}}"),
        "customer_id": _text(f"{_STORABLE}+"),
        "cents": lambda value: type(value) is int and 0 <= value <= MAX_CENTS,
        "currency": _text("[A-Z]{3}"),
        "date": _is_day,
    },
}
_REQUIRED: Final = {"customers": {"id", "name"}, "orders": {"id", "cents", "currency"}}


def checked_pieces(body: bytes, digest: str) -> Iterator[bytes]:
    """Yield a feed's checked lines in pieces. Raises BadInput unless it is whole: a part would remove the others."""
    decompressor, received, size = zlib.decompressobj(), hashlib.sha256(), 0
    rest = b""
    try:
        while piece := decompressor.decompress(body, _PIECE_BYTES):
            body = decompressor.unconsumed_tail
            size += len(piece)
            if size > _MAX_UNPACKED_BYTES:
                raise BadInput("the feed is too large", hint="limit the queries with WHERE")
            received.update(piece)
            *lines, rest = (rest + piece).split(b"\n")
            yield b"".join(map(_checked_line, lines))
    except zlib.error:
        raise BadInput("the feed is damaged") from None
    if received.hexdigest() != digest:
        raise BadInput("the feed is incomplete")
    if rest:
        yield _checked_line(rest)


def _checked_line(line: bytes) -> bytes:
    try:
        record = json.loads(line)
    except ValueError:
        record = None
    checked = _checked(record) if isinstance(record, dict) else {"of": LEFT_OUT}
    return f"{json.dumps(checked)}\n".encode()


def _checked(record: dict[str, Any]) -> dict[str, Any]:
    """Return a record's known fields, or its mark if one is invalid. A later release's kind of line is ignored."""
    is_mark = record.get("of") == LEFT_OUT
    query = str(record.get("query" if is_mark else "of"))
    if query not in _CHECKS:
        return {"of": query} if query == ORDERS_INCOMPLETE else {}
    checks = _CHECKS[query]
    given = {name: value for name, value in record.items() if name in checks and value not in (None, "")}
    valid = {name: value for name, value in given.items() if checks[name](value)}

    is_complete = len(valid) == len(given) and _REQUIRED[query] <= valid.keys()
    is_erasure = valid.get("erased") and "id" in valid  # it needs no other field
    if is_mark or not (is_complete or is_erasure):
        return {"of": LEFT_OUT, **mark_of(query, valid)}
    return {"of": query, **valid}
