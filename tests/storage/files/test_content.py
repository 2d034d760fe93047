"""The content of two versions shows whether the later one is ciphertext."""

from __future__ import annotations

import base64
import bz2
import gzip
import lzma
import zlib
from random import Random

import pytest
import zstandard

from tests.support.ransomware.samples import SAMPLES, jpeg, letter, zipped
from threefold.storage.files.content import Outcome, content_of, outcome_of


def outcome(before: bytes, after: bytes) -> Outcome:
    return outcome_of(content_of(before, len(before)), content_of(after, len(after)))


@pytest.mark.parametrize("make", SAMPLES.values(), ids=SAMPLES)
def test_ciphertext_is_damaged(make) -> None:
    chance = Random(1)
    for _ in range(10):
        plain = make(chance)
        cipher = chance.randbytes(len(plain))
        for after in (cipher, cipher + chance.randbytes(512), b"Salted__" + cipher, bytes(len(plain))):
            assert outcome(plain, after) is Outcome.DAMAGED
        assert outcome(plain, base64.encodebytes(cipher)) is outcome(plain, cipher.hex().encode()) is Outcome.DAMAGED
        assert outcome(plain, b"7z\xbc\xaf\x27\x1c" + cipher[:-99]) is Outcome.UNCLEAR
        assert outcome(plain, cipher[:64] + plain[64:]) is Outcome.DAMAGED
        assert outcome(plain, cipher[:16] + plain[16:]) is not Outcome.GOOD
        assert outcome(plain, plain[:20] + cipher[20:]) is not Outcome.GOOD


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress, zlib.compress, zstandard.compress])
@pytest.mark.parametrize("make", SAMPLES.values(), ids=SAMPLES)
def test_a_recompressed_file_is_never_damaged(make, compress) -> None:
    plain = make(Random(2))
    assert outcome(plain, compress(plain)) is not Outcome.DAMAGED
    assert content_of(compress(plain), 1).type


def test_ordinary_edits_are_good() -> None:
    chance = Random(3)
    text, opaque = letter(chance), chance.randbytes(5000)
    assert outcome(b"version 1\n", b"version 2\n") is Outcome.GOOD
    assert outcome(text, gzip.compress(text)) is Outcome.GOOD
    assert outcome(text, text + "Grüße".encode()) is Outcome.GOOD
    assert outcome(opaque, opaque + chance.randbytes(100)) is Outcome.GOOD
    assert outcome(opaque, jpeg(chance)) is Outcome.GOOD
    assert outcome(b"", opaque) is Outcome.GOOD
    assert outcome(b"%PDF-1.4\n\0" + text[:600], b"%PDF-1.4\n\0" + text[:600] + opaque[:3000]) is Outcome.GOOD


@pytest.mark.parametrize("make", SAMPLES.values(), ids=SAMPLES)
def test_the_rest_of_an_upload_is_good(make) -> None:
    whole = make(Random(6))
    for length in range(512, len(whole), 97):
        assert outcome(whole[:length], whole) is Outcome.GOOD


def test_a_text_in_another_form_is_not_damaged() -> None:
    note = "Call Mr Muller about the offer"
    for after in (
        note.encode("utf-16"),
        note.replace("u", "ü").encode("cp1252"),
        b'O:4:"Note":1:{s:7:"\0*\0text";i:1;}',
    ):
        assert outcome(note.encode(), after) is not Outcome.DAMAGED
    picture = jpeg(Random(1))
    assert outcome(picture, base64.b64encode(picture)) is not Outcome.DAMAGED


def test_what_the_content_cannot_tell() -> None:
    chance = Random(4)
    assert outcome(chance.randbytes(5000), chance.randbytes(5000)) is Outcome.UNCLEAR
    assert outcome(letter(chance), b"") is Outcome.UNCLEAR


def test_short_texts_and_formats_that_declare_encryption() -> None:
    chance = Random(5)
    for _ in range(500):
        assert outcome(b"document 1 of letters\n", chance.randbytes(22)) is Outcome.DAMAGED
    locked = bytearray(zipped(chance))
    locked[6] |= 1
    assert outcome(jpeg(chance), bytes(locked)) is Outcome.DAMAGED
    assert outcome(letter(chance), b"-----BEGIN PGP MESSAGE-----\n\njA0ECQMC\n") is Outcome.DAMAGED
