"""Formats amounts of money. Pure."""

from __future__ import annotations

from typing import Final

_SIGNS: Final = {"EUR": "€", "USD": "$", "GBP": "£", "JPY": "¥", "INR": "₹"}


def money(cents: int | None, currency: str = "EUR") -> str:
    """Format an amount, such as ``€ 1,299.99``. A currency without a known symbol is shown by its code."""
    if cents is None:
        return ""
    sign = "-" if cents < 0 else ""
    whole, rest = divmod(abs(cents), 100)
    return f"{sign}{_SIGNS.get(currency, currency)} {whole:,}.{rest:02d}"
