"""The short path for small entries writes format version 1, byte for byte."""

from __future__ import annotations

import hmac
import random

import pytest
import zstandard

from threefold.kernel.crypto.keys import Hmac, Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.objects import Codec, Header, ObjectKind, raw_frame


@pytest.mark.parametrize("size", [1, 255, 256, 3583, 65536, 128 * 1024])
def test_an_uncompressed_entry_is_an_ordinary_entry(size):
    payload = random.Random(size).randbytes(size)
    assert zstandard.decompress(raw_frame(payload)) == payload
    codec = Codec(Keyring(bytes(32), b"k" * 32), 7)
    header = Header(ObjectKind.ENTRY, 3, 9, "0a" * 16, 2, Lsn(100), Lsn(100 + size), b"l" * 32)
    body = codec.encode_entry(header, 9, 100, 100 + size, header.link, raw_frame(payload))
    assert codec.open(body) == codec.encode(header, payload, raw_frame(payload))


def test_the_hmac_equals_that_of_the_standard_library():
    rng = random.Random(1)
    for size in range(300):
        key, message = rng.randbytes(32), rng.randbytes(size)
        assert Hmac(key).digest(message) == hmac.digest(key, message, "sha256")
