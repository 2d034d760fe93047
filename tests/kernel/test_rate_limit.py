"""Rates as people type them."""

from __future__ import annotations

import pytest

from threefold.kernel.errors import BadInput
from threefold.kernel.network.rate_limit import rate_of


@pytest.mark.parametrize(("text", "rate"), [("20M", 20e6), ("1.5MB/s", 1.5e6), ("2 MiB/s", 2_097_152)])
def test_a_rate_has_a_decimal_or_binary_unit(text: str, rate: float) -> None:
    assert rate_of(text) == rate


@pytest.mark.parametrize("text", ["100Mbit/s", "100 MBit", "100Mbps", "20Mb/s"])
def test_bits_are_refused_with_the_conversion(text: str) -> None:
    with pytest.raises(BadInput) as refused:
        rate_of(text)
    assert "8 Mbit/s are 1MB/s" in str(refused.value.hint)
