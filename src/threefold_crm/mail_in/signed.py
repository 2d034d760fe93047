"""Takes the content out of signed messages: S/MIME (RFC 5652) and PGP (RFC 4880). No signature is checked. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from threefold_crm.mail_in.mime import Budget

_SIGNED_DATA: Final = bytes.fromhex("2a864886f70d010702")
_ENVELOPED_DATA: Final = (bytes.fromhex("2a864886f70d010703"), bytes.fromhex("2a864886f70d0109100117"))
_DATA: Final = bytes.fromhex("2a864886f70d010701")
_OCTETS, _IDENTIFIER, _CONSTRUCTED, _CONTENT = 0x04, 0x06, 0x20, 0xA0
_UNTIL_ARMOR: Final = r"(?>(?!-----(?:BEGIN|END) PGP).*+\n)*+"
_CLEAR_SIGNED: Final = re.compile(
    rf"^-----BEGIN PGP SIGNED MESSAGE----- *\n(?>Hash:.*\n)*+ *\n({_UNTIL_ARMOR})"
    rf"-----BEGIN PGP SIGNATURE----- *\n{_UNTIL_ARMOR}-----END PGP SIGNATURE-----",
    re.MULTILINE,
)
PGP_MESSAGE: Final = re.compile(
    rf"^-----BEGIN PGP MESSAGE----- *\n{_UNTIL_ARMOR}-----END PGP MESSAGE-----", re.MULTILINE
)


def without_pgp_signatures(text: str) -> str:
    return _CLEAR_SIGNED.sub(lambda found: re.sub(r"(?m)^- ", "", found[1]), text)


def is_signed(data: bytes) -> bool:
    return _SIGNED_DATA in data[:20]


def is_encrypted(data: bytes) -> bool:
    return any(each in data[:20] for each in _ENVELOPED_DATA)


def content_of(data: bytes, budget: Budget) -> bytes:
    """The message in SignedData, which can come in many pieces. Raises ValueError."""
    elements = _elements(data, budget)
    if is_signed(data) and (_IDENTIFIER, _DATA) in elements and next(elements, None) == (_CONTENT, b""):
        pieces = takewhile(lambda each: each[0] & ~_CONSTRUCTED == _OCTETS, elements)
        if content := b"".join(value for _, value in pieces):
            return content
    raise ValueError("no signed content")


def _elements(data: bytes, budget: Budget) -> Iterator[tuple[int, bytes]]:
    """The tags and values of BER in their order. A constructed element has no value: its members follow it."""
    at = 0
    while True:
        budget.spend("fields")
        tag, length = data[at : at + 2]  # raises at the end, which is never the end of the content
        at += 2
        if length >= 0x80:
            length, at = int.from_bytes(data[at : at + length - 0x80]), at + length - 0x80
        length = 0 if tag & _CONSTRUCTED else length
        yield tag, data[at : at + length]
        at += length
