"""Seeded damage for the input of parsers, and the rule that they follow: a result or a named error, within bounds."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from random import Random
from typing import TypeVar

from hypothesis import strategies as st

from tests.support.waiting import processor_budget
from threefold.kernel.errors import ThreefoldError

T = TypeVar("T")

SEEDS = st.integers(0, 2**32)
_MAX_MILLION_STEPS = 30
_MAX_BYTES = 32 * 2**20
_EXTREMES = (b"\0\0\0\0", b"\xff\xff\xff\xff", b"\xff\xff\xff\x7f", b"\0\0\0\x80", b"\1\0\0\0", b"\xff", b"\xfe")


def damaged(data: bytes, pick: Random) -> bytes:
    """One to three changes. Many are near an end, where the headers and the main data are."""
    result = bytearray(data)
    for _ in range(pick.randint(1, 3)):
        near = min(pick.randrange(48), len(result))
        at = pick.choice([near, len(result) - near, pick.randint(0, len(result)), pick.randint(0, len(result))])
        match pick.randrange(8):
            case 0:
                del result[at:]
            case 1:
                result[at : at + pick.randrange(16)] = pick.randbytes(pick.randrange(16))
            case 2:
                result[at : at + 512] = bytes(len(result[at : at + 512]))
            case 3 | 4:
                extreme = pick.choice(_EXTREMES)
                result[at : at + len(extreme)] = extreme
            case _ if at < len(result):
                result[at] ^= 1 << pick.randrange(8)
    return bytes(result)


def outcome(parse: Callable[..., T], *arguments: object) -> T | type[ThreefoldError]:
    """The result, or the class of the named error. Any other error, or too much time or memory, fails the test."""
    with processor_budget(_MAX_MILLION_STEPS):
        tracemalloc.start()
        try:
            return parse(*arguments)
        except ThreefoldError as error:
            return type(error)
        finally:
            _, peak = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            assert peak < _MAX_BYTES
