"""Arithmetic on whole cents, and the texts of amounts, percentages and durations. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from threefold.kernel.output.words import exact_duration
from threefold_crm.model.written_numbers import money

WHOLE: Final = 10_000  # 100% in hundredths of a percent
HOUR_S: Final = 3_600
DAY_S: Final = 86_400


def divide(dividend: int, divisor: int) -> int:
    """The quotient, with halves rounded up as in a spreadsheet."""
    return (2 * dividend + divisor) // (2 * divisor)


def allocate(cents: int, weights: Mapping[str, int]) -> dict[str, int]:
    """Split ``cents`` in proportion to the weights, by the largest remainder method.

    The parts add up to ``cents``, and each differs from its exact share by less than one cent. Without any weight, the
    amount goes to the empty key.
    """
    total = sum(weights.values())
    if not total:
        return {"": cents}
    exact = {key: divmod(cents * weight, total) for key, weight in weights.items()}
    parts = {key: whole for key, (whole, _) in exact.items()}
    for key in sorted(exact, key=lambda key: (-exact[key][1], key))[: cents - sum(parts.values())]:
        parts[key] += 1
    return parts


def about(cents: int, currency: str) -> str:
    """Format an amount with two significant digits, because the assumptions are rough: ``about € 2,300``."""
    if cents < 100:
        return f"less than {_whole(100, currency)}" if cents else _whole(0, currency)
    step = 10 ** max(len(str(cents)) - 2, 2)
    return f"about {_whole(divide(cents, step) * step, currency)}"


def about_all(cents_by_currency: Mapping[str, int]) -> str:
    """Format rounded amounts in several currencies, such as ``about € 2,300 and about $ 40``.

    A currency with no amount is left out, unless it is the only one.
    """
    shown = [pair for pair in cents_by_currency.items() if pair[1]] or list(cents_by_currency.items())[:1]
    return " and ".join(about(cents, currency) for currency, cents in shown)


def percent(hundredths: int) -> str:
    """Format hundredths of a percent: 1250 is ``12.5%``."""
    return f"{Decimal(hundredths).scaleb(-2).normalize():f}%"


def duration(seconds: int) -> str:
    """Format a duration, such as ``26 h 5 min``. There are no days, so that a formula can be checked in hours."""
    return exact_duration(seconds, days=False) if seconds else "0 min"


def _whole(cents: int, currency: str) -> str:
    return money(cents, currency).removesuffix(".00")
