"""Reads the headers and the tree of parts of a message, with limits on both. Pure.

It uses the `compat32` policy of the standard library, which accepts any header. charsets.py decodes the values.
`people_in` reads the names and addresses in a header.

`decode_transfer` removes transfer encodings, and says when that is not possible. The standard library returns the
encoded bytes of a damaged part, and drops base64 that follows padding.
"""

from __future__ import annotations

import binascii
import re
import string
from collections import Counter
from email import utils
from email.message import Message
from email.parser import BytesFeedParser
from email.policy import Compat32
from functools import cached_property
from typing import Any, Final, NamedTuple

from threefold_crm.mail_in import charsets

UUENCODED_FILE: Final = re.compile(
    rb"^begin [0-7]{3,4} ([^\r\n]{1,200})\r?\n((?>[ -`]{0,90}+\r?\n)++)end\b", re.MULTILINE
)
_UNENCODED: Final = re.compile(r"$|[78]bit|binary|none|plain|text|utf8|iso8859|usascii")
_NOT_BASE64: Final = bytes(set(range(256)) - set(f"{string.ascii_letters}{string.digits}+/=".encode()))
# Some servers append a footer without regard to the encoding.
_FOOTER: Final = re.compile(rb"\n(?:--|__|\*\*|\r?\n\S{1,30} \S)")
_BASE64_LINE: Final = re.compile(rb"^[A-Za-z0-9][A-Za-z0-9+/]{19,}+\r?$", re.MULTILINE)
_SHORT_LAST_LINE: Final = re.compile(rb".*\n(?>[A-Za-z0-9+/=]{4})++\s*")
_UU_BEGIN: Final = re.compile(rb"^begin .*", re.MULTILINE)

MAX_DEPTH: Final = 20
MAX_PARTS: Final = 500
MAX_LINES: Final = 2_000_000  # each line costs memory; 25 MiB in base64 are 460,000 lines
# For a message together with all that is unpacked from it. Fields and text count only in packed files.
_LIMITS: Final = {
    "parts": MAX_PARTS,
    "lines": MAX_LINES,
    "fields": 100_000,
    "bytes of text": 4_000_000,
    "HTML tags": 150_000,
}
_MAX_HEADER_LENGTH: Final = 8000
_MAX_HEADERS_SIZE: Final = 256 * 2**10
_MAX_PARAMETERS: Final = 100  # the standard library needs quadratic time for semicolons after an open quotation mark
_BLOCK_SIZE: Final = 2**16
_OPAQUE: Final = "x-opaque-"
_FIELD: Final = re.compile(rb"([!-9;-~]+)[ \t]*:")
_KNOWN_FIELD: Final = re.compile(rb"(from|to|subject|date|message-id|content-type|mime-version)[ \t]*:", re.IGNORECASE)
MEDIA_TYPE: Final = re.compile(r"[a-z0-9.+_-]+/[a-z0-9.+_-]+")
_EMPTY_LINE: Final = re.compile(rb"\r?\n\r?\n")
_MESSAGE_ID: Final = re.compile(r"<[!-;=?-~]{1,500}>")
_BARE_MESSAGE_ID: Final = re.compile(r"[!-;=?-~]{1,250}@[!-;=?-~]{1,250}")
_ADDRESS: Final = re.compile(r"\b\w[\w.+='%&#-]{0,63}+@(?:[\w-]{1,63}+\.){1,10}[a-z0-9-]{1,63}", re.ASCII)


_MAX_LENGTH: Final = 200  # of a name and an address
_MAX_PEOPLE: Final = 100  # of one header
ADDRESS: Final = re.compile(r"[^\s@<>\",;:()\[\]\\]{1,64}@(?:[\w-]{1,63}\.){1,10}[\w-]{1,63}")
# A Python with strict parsing returns no address at all for a malformed header, and `first_person_in` repairs those.
_LENIENT: Final = {"strict": False} if getattr(utils, "supports_strict_parsing", False) else {}
# One entry of a list of addresses. Outlook separates them with semicolons.
_ENTRY: Final = re.compile(r'(?>"(?>\\.|[^"\\]){0,300}+"|\([^()]*+\)|[^,;])++')


def decode_transfer(data: bytes, encoding: str) -> bytes:
    """Remove a transfer encoding, such as base64, from the data of a part.

    Raises ValueError if the encoding is unknown or the data does not fit it.
    """
    name = re.sub(r"[\W_]", "", encoding.lower()).removeprefix("x")
    if name.startswith("base64"):
        return _base64(_without_footer(data))
    if name.startswith("quot"):
        return binascii.a2b_qp(re.sub(rb"=[ \t]++(?=\r?\n)", b"=", data))
    if name.startswith("uu"):
        return uudecode(_UU_BEGIN.split(data, 1)[-1].partition(b"\nend")[0])
    if _UNENCODED.match(name) or data.count(b" ") > len(data) / 10:  # words with a misspelled label
        return data
    raise ValueError("unknown transfer encoding")


def uudecode(lines: bytes) -> bytes:
    """The first character of a line gives its length. Some programs add a checksum after that length."""
    return b"".join(
        binascii.a2b_uu(line[: 1 + ((line[0] - 32) % 64 * 4 + 2) // 3]) for line in lines.splitlines() if line
    )


def _without_footer(data: bytes) -> bytes:
    """Words after a greeting are no footer, and neither is more base64 after a damaged line."""
    body, *footer = _FOOTER.split(data, 1)
    if not footer or body.rstrip().endswith(b"="):  # padding ends the data
        return body
    lines = body.split()
    is_cut = _SHORT_LAST_LINE.fullmatch(footer[0]) and lines and len(lines[-1]) >= len(lines[0])
    if is_cut or _BASE64_LINE.search(footer[0]) or not _BASE64_LINE.search(body):
        raise ValueError("not base64")
    return body


def _base64(data: bytes) -> bytes:
    digits = data.translate(None, _NOT_BASE64)
    if sum(len(line.strip()) for line in data.splitlines()) > 1.05 * len(digits):
        raise ValueError("not base64")
    decoded = bytearray()
    for piece in re.finditer(rb"[^=]+", digits):
        decoded += binascii.a2b_base64(piece[0] + b"==")
    return bytes(decoded)


class TooComplex(ValueError):
    """The message exceeds a limit. The text says which."""


class Budget:
    """What a message has used of its limits."""

    def __init__(self) -> None:
        self._used: Counter[str] = Counter()

    def spend(self, unit: str, amount: int = 1) -> None:
        self._used[unit] += amount
        if self._used[unit] > _LIMITS[unit]:
            raise TooComplex(f"it has more than {_LIMITS[unit]:,} {unit}")


class MimePart(Message):
    """One part. An attached message is not parsed, so that it keeps its bytes and its parts stay its own."""

    depth = 0
    _payload: object

    @property
    def media_type(self) -> str:
        found = MEDIA_TYPE.match(super().get_content_type())
        return found[0] if found else "text/plain"

    def get_content_type(self) -> str:
        return _OPAQUE + self.media_type if self.media_type.startswith("message/") else self.media_type

    def attach(self, payload: Any) -> None:
        if self.depth >= MAX_DEPTH:
            raise TooComplex(f"its parts are nested more than {MAX_DEPTH} levels deep")
        payload.depth = self.depth + 1
        super().attach(payload)

    def get_boundary(self, failobj: Any = None) -> Any:
        return self._raw_parameter("boundary", "content-type")[0].rstrip() or failobj

    @property
    def children(self) -> list[MimePart]:
        payload = self.get_payload() if self.is_multipart() else []
        return [each for each in payload if isinstance(each, MimePart)]

    @property
    def source(self) -> bytes:
        return self._payload.encode("ascii", "surrogateescape") if isinstance(self._payload, str) else b""

    @cached_property
    def decoded(self) -> bytes | None:
        """The bytes without the transfer encoding; None if that is unknown or damaged."""
        try:
            return decode_transfer(self.source, self.header("content-transfer-encoding"))
        except ValueError:
            return None

    @property
    def content(self) -> bytes:
        return self.source if self.decoded is None else self.decoded

    def addresses(self, *names: str) -> list[str]:
        return addresses_in(" ".join(str(value) for name in names for value in self.get_all(name, [])[:5]))

    def header(self, name: str) -> str:
        """The first header of that name, undecoded; empty if it is missing."""
        return str(self.get(name, ""))

    def parameter(self, name: str, header: str = "content-type") -> str:
        """A decoded parameter (RFC 2231, or the encoded words that many programs use instead)."""
        return charsets.header_text(*self._raw_parameter(name, header))

    def _raw_parameter(self, name: str, header: str) -> tuple[str, str]:
        """The value of a parameter and its character set."""
        try:
            value = self.get_param(name, "", header)
        except (TypeError, ValueError):  # invalid numbers of RFC 2231 sections
            return "", ""
        return (value[2].strip('"'), value[0] or "") if isinstance(value, tuple) else (value, "")


class _Policy(Compat32):
    def header_source_parse(self, sourcelines: list[str]) -> tuple[str, str]:
        """Unfold the header, and keep both ends of a very long one: the end of References names the newest message."""
        name, _, value = "".join(line.rstrip("\r\n") for line in sourcelines).partition(":")
        if len(value) > _MAX_HEADER_LENGTH:
            start, end = value[: _MAX_HEADER_LENGTH // 2], value[-_MAX_HEADER_LENGTH // 2 :]
            is_list = name.lower() in ("to", "cc", "reply-to")  # a part of an address is another address
            value = value[:_MAX_HEADER_LENGTH].rpartition(",")[0] if is_list else f"{start} {end}"
        if name.lower() in ("content-type", "content-disposition"):
            value = ";".join(value.split(";", _MAX_PARAMETERS)[:_MAX_PARAMETERS])
        return name, value.replace("\0", "").strip()

    def header_fetch_parse(self, name: str, value: str) -> str:  # noqa: ARG002 - the signature of the base class
        return value


def read(raw: bytes, budget: Budget) -> MimePart:
    """The tree of parts. Raises TooComplex."""
    budget.spend("lines", max(raw.count(b"\n"), raw.count(b"\r")))
    return _parse(*split(raw), budget)


def read_headers(raw: bytes) -> MimePart:
    return _parse(split(raw)[0], b"", Budget())


def message_ids(header: str) -> list[str]:
    """The Message-IDs in a header, each in angle brackets."""
    found = _MESSAGE_ID.findall(header)
    return found or ([f"<{header}>"] if _BARE_MESSAGE_ID.fullmatch(header) else [])


def addresses_in(text: str) -> list[str]:
    """What looks like an address in free text, each once and in lower case."""
    return list(dict.fromkeys(_ADDRESS.findall(text.lower()))) if "@" in text else []


def split(raw: bytes) -> tuple[bytes, bytes]:
    """The header lines, repaired, and the body. The line "From " that a mail server puts first is removed."""
    raw = raw.removeprefix(b"\xef\xbb\xbf").lstrip(b"\r\n")
    if raw.startswith(b"From ") and not _FIELD.match(raw):
        raw = raw.partition(b"\n")[2]
    empty_line = _EMPTY_LINE.search(raw, 0, _MAX_HEADERS_SIZE)
    end, body_start = empty_line.span() if empty_line else (_MAX_HEADERS_SIZE, _MAX_HEADERS_SIZE)
    lines = raw[:end].splitlines()
    last_known = max((number for number, line in enumerate(lines) if _KNOWN_FIELD.match(line)), default=-1)
    repaired = []
    for number, line in enumerate(lines):
        if field := _FIELD.match(line):
            repaired.append(field[1] + b":" + line[field.end() :] + b"\n")
        elif number < last_known or (repaired and line.startswith((b" ", b"\t"))):
            repaired.append((line if line.startswith((b" ", b"\t")) else b" " + line) + b"\n")
        else:  # the empty line before the body is missing
            return b"".join(repaired), b"\n".join(lines[number:]) + raw[end:]
    return b"".join(repaired), raw[body_start:]


def _parse(headers: bytes, body: bytes, budget: Budget) -> MimePart:
    budget.spend("parts", -1)  # the message itself

    def new_part(policy: Any) -> MimePart:
        budget.spend("parts")
        return MimePart(policy)

    parser = BytesFeedParser(policy=_Policy(message_factory=new_part))
    parser.feed(headers + b"\n")
    for start in range(0, len(body), _BLOCK_SIZE):  # in one piece, the parser needs four bytes for each byte
        parser.feed(body[start : start + _BLOCK_SIZE])
    part = parser.close()
    if not isinstance(part, MimePart):
        raise TypeError(type(part))
    return part


class Person(NamedTuple):
    """A name and an e-mail address from a header. The address is in lower case."""

    name: str
    address: str


def people_in(headers: MimePart, name: str, label: str) -> tuple[Person, ...]:
    """Each valid address of a header once. Entries are read singly, so that an invalid one does not hide the others."""
    people: dict[str, Person] = {}
    surname = ""  # of "Roth, Hanna <address>" without quotation marks
    for entry in _ENTRY.findall(",".join(map(str, headers.get_all(name, [])[:5])))[: 2 * _MAX_PEOPLE]:
        person = first_person_in(surname + entry if "<" in entry else entry, label)
        surname = "" if "@" in entry or ":" in entry else f"{entry},"
        if person.address:
            people.setdefault(person.address, person)
    return tuple(people.values())[:_MAX_PEOPLE]


def first_person_in(header: str, label: str) -> Person:
    """The name and the address in a header. Words are decoded last, so that a name cannot pose as the address."""
    try:
        pairs = utils.getaddresses([header[:1000]], **_LENIENT)
    except RecursionError:  # nested comments
        pairs = []
    in_brackets = re.search(r"<([^<>]*)>[^<>]*$", header) if header.count("<") == 1 else None
    if in_brackets and len(pairs) != 1:  # a comma or an address in a name without quotation marks
        pairs = [(header[: in_brackets.start()], in_brackets[1])]
    for name, address in pairs:
        decoded = charsets.clean(charsets.decode(address.encode("latin-1", "surrogateescape"))).strip().lower()
        if ADDRESS.fullmatch(decoded) and len(decoded) <= _MAX_LENGTH:
            return Person(charsets.header_text(name, label).strip("\"' ")[:_MAX_LENGTH].strip(), decoded)
    return Person(charsets.header_text(header, label).strip("<> ")[:_MAX_LENGTH].strip(), "")


def person_in_text(line: str) -> Person:
    """The person in a header line that a mail program has written into a text, also with a link after the address."""
    line = re.sub(r"\[(?:mailto:)?([^\]@]*@[^\]]*)\]", r"<\1>", re.sub(r" ?<mailto:[^<>]*>", "", line[:1000]))
    line = re.sub(r"<\s*([^<>\s]*)\s*>", r"<\1>", line.replace("*", ""))
    return first_person_in(line.encode(errors="replace").decode("ascii", "surrogateescape"), "")
