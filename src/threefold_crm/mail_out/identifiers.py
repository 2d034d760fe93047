"""Message-IDs and case tokens: how they are written, and how they are found in a received message. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from uuid import UUID

_ALPHABET: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"  # Crockford's base 32
_TOKEN_LENGTH: Final = 10
_TOKEN: Final = re.compile(rf"(?:#|\+)([0-9A-Z]{{{_TOKEN_LENGTH}}})(?![0-9A-Z])", re.IGNORECASE | re.ASCII)
_OWN_ID: Final = re.compile(r"<threefold\.([0-9a-f]{32})\.([0-9]{1,9})@[^>]+>", re.IGNORECASE)
_MESSAGE_ID: Final = re.compile(r"[!-;=?-~]{1,500}")  # printable ASCII without blanks and angle brackets
_NUMBER: Final = re.compile(r" \((?:issue )?#[0-9]+\)(?= \[#)")  # of an earlier case, before its token
_MAX_TOKENS: Final = 20


def token_from(bits: int) -> str:
    """A token of 50 of the random ``bits``."""
    return "".join(_ALPHABET[bits >> 5 * place & 31] for place in range(_TOKEN_LENGTH))


def tokens_in(texts: Iterable[str]) -> list[str]:
    """The possible tokens in addresses (``support+TOKEN@``) and subjects (``[#TOKEN]``), in the order of the texts.

    The last token of a subject comes first: it was added last, and an earlier one may belong to a deleted case.
    """
    found = (match.upper() for text in texts for match in reversed(_TOKEN.findall(text)))
    return list(dict.fromkeys(found))[:_MAX_TOKENS]


def with_number(subject: str, number: int, language: str = "en") -> str:
    """The subject with the number of its case, for people. A number can be guessed, so it never matches a reply."""
    word = "issue " if language.lower().startswith("en") else ""
    return f"{_NUMBER.sub('', subject)} ({word}#{number})"


def own_message_id(mail: UUID, resends: int, domain: str) -> str:
    return f"<threefold.{mail.hex}.{resends}@{domain}>"


def parse_own(message_id: str) -> tuple[UUID, int] | None:
    """The arguments ``mail`` and ``resends`` of `own_message_id`; None for any other Message-ID."""
    match = _OWN_ID.fullmatch(normalized(message_id) or "")
    return (UUID(match[1]), int(match[2])) if match else None


def normalized(message_id: str) -> str | None:
    """The Message-ID in angle brackets; None if it cannot be written into a header."""
    bare = message_id.strip().removeprefix("<").removesuffix(">")
    return f"<{bare}>" if _MESSAGE_ID.fullmatch(bare) else None
