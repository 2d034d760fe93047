"""The first encrypted row decides the time of a recovery, so neighbouring bytes must rarely mislead."""

from __future__ import annotations

import base64
import random
import struct

import pytest

from threefold.postgres.wal.ciphertext import was_encrypted

WORDS = [
    "call",
    "Müller",
    "about",
    "the",
    "invoice",
    "of",
    "12",
    "May",
    "and",
    "Documents/Offers2024/CustomerList",
    "東京",
    "+49-30-5550123",
]
ROWS = 1000


def _row(number: int, uuid: bytes, *values: bytes | None, at: int) -> bytes:
    row = struct.pack("<I", number)
    for place, value in enumerate(values):
        if value is not None and len(value) < 127:
            row += bytes([2 * len(value) + 3]) + value
        elif value is not None:
            row += bytes(-len(row) % 4) + struct.pack("<I", 4 * len(value) + 16) + value
        row += uuid * (place == 1)
    return row + bytes(-len(row) % 8) + struct.pack("<q", at)


def _text(dice: random.Random, most: int) -> bytes:
    return " ".join(dice.choices(WORDS, k=dice.randint(2, most))).encode()


def _token(dice: random.Random) -> bytes:
    return dice.randbytes(16).hex().encode()


@pytest.mark.parametrize(
    ("is_encrypted", "change"),
    [
        (True, lambda dice, name, note, token: (_token(dice), note, token)),
        (True, lambda dice, name, note, token: (name, base64.b64encode(dice.randbytes(len(note) + 32)), token)),
        (True, lambda dice, name, note, token: (dice.randbytes(len(name) + 66), note, token)),
        (True, lambda dice, name, note, token: (_token(dice), b"\\x" + dice.randbytes(200).hex().encode(), token)),
        (False, lambda dice, name, note, token: (name, note, _token(dice))),
        (False, lambda dice, name, note, token: (name, note, token, _token(dice))),
        (False, lambda dice, name, note, token: (name, note, dice.randbytes(64), token)),
        (False, lambda dice, name, note, token: (name.upper(), None, _token(dice))),
        (False, lambda dice, name, note, token: (_text(dice, 3), _text(dice, 40), token)),
    ],
)
def test_a_row_is_judged_whatever_surrounds_its_texts(is_encrypted, change) -> None:
    dice, wrong = random.Random(1), 0
    for number in range(ROWS):
        values, uuid, at = (_text(dice, 3), _text(dice, 40), _token(dice)), dice.randbytes(16), dice.getrandbits(50)
        old, new = _row(number, uuid, *values, at=at), _row(number, uuid, *change(dice, *values), at=at + 10**9)
        wrong += was_encrypted(old, new) != is_encrypted
    assert wrong <= ROWS // 200
