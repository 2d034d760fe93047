"""Selects random histories and failure points: few in `make test`, more in `make test-long`, all in `make nightly`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def sampled(values: Iterable[Any], *, quick: int, long: int = 0) -> list[Any]:
    """Parameters for `parametrize`: ``quick`` always, ``long`` more in the long tests, and the rest at night."""

    def marks(number: int) -> list[pytest.MarkDecorator]:
        if number < quick:
            return []
        return [pytest.mark.long if number < quick + long else pytest.mark.nightly]

    return [pytest.param(value, marks=marks(number)) for number, value in enumerate(values)]
