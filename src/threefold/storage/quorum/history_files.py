"""Encrypts PostgreSQL's timeline history files for the stores (invariants 6 and 8).

Two leaders may write the same file, and must then create the same object. So the nonce is not random: it is an HMAC of
the plaintext (SIV, the idea of RFC 5297). Different files have different nonces, so one key is sufficient for all.
"""

from __future__ import annotations

import hmac

from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.kernel.crypto.sealed_document import open_object, seal_object
from threefold.storage.quorum.object_keys import timeline_key

_PURPOSE = "timelines"


def seal_history(keyring: Keyring, timeline: int, content: bytes) -> bytes:
    """Encrypt PostgreSQL's history file of a timeline, and return the object to store: the nonce, then the file."""
    key = timeline_key(timeline)
    nonce = hmac.digest(keyring.subkey("timelines nonce"), key.encode() + b"\0" + content, "sha256")[:NONCE_BYTES]
    return seal_object(content, _PURPOSE, key, keyring, nonce)


def open_history(keyring: Keyring, timeline: int, body: bytes) -> bytes:
    """Decrypt the stored history file of a timeline, and return it as PostgreSQL wrote it. Raises Damaged."""
    return open_object(body, _PURPOSE, timeline_key(timeline), keyring)
