"""Damaged pgoutput messages give a result or `Damaged`, in bounded time and memory."""

from __future__ import annotations

import random
import struct
import tracemalloc
from contextlib import suppress

import pytest

from tests.support.waiting import processor_budget
from threefold.features.managed_database.rows.pgoutput import Decoder, RowChange
from threefold.features.managed_database.rows.slot_changes import ChangeTarget
from threefold.kernel.errors import Damaged

_OID = struct.pack(">I", 16400)


def _table(*names: bytes) -> bytes:
    columns = (bytes([place == 0]) + name + b"\0" + struct.pack(">Ii", 25, -1) for place, name in enumerate(names))
    return b"R" + _OID + b"public\0orders\0d" + struct.pack(">H", len(names)) + b"".join(columns)


def _row(*values: bytes) -> bytes:
    parts = (each if each in {b"n", b"u"} else b"t" + struct.pack(">I", len(each)) + each for each in values)
    return struct.pack(">H", len(values)) + b"".join(parts)


_TABLE = _table(b"id", "größe".encode(), b"note")
_MESSAGES = (
    _TABLE,
    b"I" + _OID + b"N" + _row(b"1", "é".encode(), b"n"),
    b"U" + _OID + b"N" + _row(b"1", b"", b"u"),
    b"U" + _OID + b"K" + _row(b"1", b"n", b"n") + b"N" + _row(b"2", b"b", b"c"),
    b"U" + _OID + b"O" + _row(b"2", b"b", b"c") + b"N" + _row(b"2", b"b", b"d"),
    b"D" + _OID + b"K" + _row(b"2", b"n", b"n"),
    b"T" + struct.pack(">IB", 2, 0) + _OID * 2,
    b"C" + struct.pack(">BQQQ", 0, 100, 148, 7),
)


def _decoder() -> Decoder:
    decoder = Decoder()
    decoder.decode(_TABLE)
    return decoder


def _damaged(chance: random.Random, message: bytes) -> bytes:
    start, size = chance.randrange(len(message)), chance.choice([1, 1, 2, 4, 9])
    middle = chance.choice([chance.randbytes(size), b"\xff" * size, bytes(size), b"", chance.choice(_MESSAGES)])
    return message[:start] + middle + message[start + chance.choice([0, size]) :]


def test_the_undamaged_messages_are_decoded() -> None:
    changes = [each for message in _MESSAGES[1:6] for each in _decoder().decode(message)]
    assert [(each.key, list(each.new.values())) for each in changes] == [
        ({"id": "1"}, ["1", "é", None]),
        ({"id": "1"}, ["1", ""]),
        ({"id": "1"}, ["2", "b", "c"]),
        ({"id": "2"}, ["2", "b", "d"]),
        ({"id": "2"}, []),
    ]


@pytest.mark.parametrize("message", _MESSAGES, ids=lambda message: chr(message[0]))
def test_a_shorter_or_longer_message_is_never_accepted(message: bytes) -> None:
    for data in (*(message[:size] for size in range(len(message))), message + b"\0", message + b"N"):
        with pytest.raises(Damaged, match="invalid pgoutput message"):
            _decoder().decode(data)


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.soak) for each in range(1, 50))])
def test_a_damaged_stream_gives_statements_or_a_named_error(seed: int) -> None:
    chance, target, decoded = random.Random(seed), ChangeTarget("orders", {"id": "="}), 0
    for _ in range(1500):
        decoder = _decoder()
        for message in chance.choices(_MESSAGES, k=6):
            with suppress(Damaged):
                for each in decoder.decode(_damaged(chance, message) if chance.random() < 0.7 else message):
                    decoded += isinstance(each, RowChange) and bool(target.statement(each))
    assert decoded > 1000


@pytest.mark.parametrize(
    "message",
    [
        b"T\xff\xff\xff\xff\0" + _OID * 5000,
        b"I" + _OID + b"N\0\3t\xff\xff\xff\xff" + b"x" * 20_000,
        b"U" + _OID + (b"K" + _row(b"n", b"n", b"n")) * 5000,
        _table(*[b""] * 65535)[:-1],
        b"R" + _OID + b"x" * 500_000,
    ],
    ids=["tables", "value", "rows", "columns", "name"],
)
def test_time_and_memory_depend_on_the_size_and_not_on_the_counts(message: bytes) -> None:
    decoder = _decoder()
    with processor_budget(150):
        tracemalloc.start()
        try:
            with pytest.raises(Damaged):
                decoder.decode(message)
            assert tracemalloc.get_traced_memory()[1] < 100 * len(message)
        finally:
            tracemalloc.stop()
