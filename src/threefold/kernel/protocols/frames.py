"""The frame stream: conditional creates of small objects on one connection to the storage server. Pure.

A signed HTTP request opens it:

1. The server announces `x-threefold-protocols: threefold-frames/1`.
2. The client sends a signed `GET /bucket/?frames=` with `Connection: upgrade` and `Upgrade: threefold-frames/1`.
3. The server answers 101 with a random `x-threefold-nonce`. Both derive a session key from it, the bucket and the
   signing key.
4. The client sends an empty frame, and uses the stream once that is answered.

Integers are big-endian.

    frame    u32 body length | u16 key length | 16s tag | key (UTF-8) | body
    answer   16s the tag of its frame | u8 result

The tag is keyed BLAKE2s (RFC 7693) of the frame's number on this connection, the SHA-256 of the body, and the key. The
session key depends on the secret access key and on a random nonce of the server. So a frame cannot be forged, changed,
repeated, or moved to another connection.

A frame means `PUT` with `If-None-Match: *`. Only TLS authenticates the answers. *Created* means that the object is on
the disk. *Declined* means that nothing was done, and the client repeats the create over HTTP. After an invalid frame or
a failed disk the connection closes, and unanswered frames are unknown. The client reconnects with a later entry, after
0.25 to 60 s.
"""

from __future__ import annotations

import hmac
from hashlib import blake2s
from struct import Struct
from typing import Final

PROTOCOL: Final = "threefold-frames/1"
ANNOUNCEMENT: Final = "x-threefold-protocols"  # a response header: the protocols to which a connection can switch
NONCE_HEADER: Final = "x-threefold-nonce"
QUERY: Final = "frames="
BODY_BYTES_MAX: Final = 256 * 1024
HEAD: Final = Struct(">IH16s")
TAG_BYTES: Final = 16
ANSWER_BYTES: Final = TAG_BYTES + 1
CREATED: Final = b"C"  # this frame created the object, and it is durable
DECLINED: Final = b"D"  # nothing was done: an HTTP request creates the object, or returns the reason


def session_key(signing_key: bytes, bucket: str, nonce: str) -> bytes:
    """Derive the key that authenticates the frames of one connection to the storage server.

    ``signing_key`` is that of the request which opened the connection (Signature Version 4).
    """
    return hmac.digest(signing_key, f"{PROTOCOL}\n{bucket}\n{nonce}".encode(), "sha256")


def tag(session: bytes, number: int, key: bytes, digest: bytes) -> bytes:
    """Calculate the tag that authenticates one frame under the connection's ``session`` key.

    ``number`` counts the frames from 0. ``key`` is the object's key, and ``digest`` the SHA-256 of its body.
    """
    return blake2s(number.to_bytes(8) + digest + key, key=session, digest_size=TAG_BYTES).digest()
