"""Divides the seeds of a random test among `make test`, `make test-slow` and `make soak`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def sampled(values: Iterable[Any], *, quick: int, slow: int = 0) -> list[Any]:
    """Parameters for `parametrize`: the first ``quick`` values are quick, ``slow`` more are slow, and the rest soak."""

    def marks(number: int) -> list[pytest.MarkDecorator]:
        if number < quick:
            return []
        return [pytest.mark.slow if number < quick + slow else pytest.mark.soak]

    return [pytest.param(value, marks=marks(number)) for number, value in enumerate(values)]
