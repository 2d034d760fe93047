"""[cost] of threefold.toml."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Final

from pydantic import Field

from threefold.settings.sections.values import Duration, Section

_MAX_AMOUNT: Final = 10**15  # keeps every product of amounts finite


class Cost(Section):
    """Assumptions for [`threefold cost`](docs/reference/cost.md), in the currency of the price table."""

    prices: Path | None = Field(default=None, description="Your own price table. Absent: the included one.")
    setup_hours: float = Field(default=16, ge=0, le=_MAX_AMOUNT, description="Hours of work to set up the protection.")
    hour_of_work: float = Field(default=60, ge=0, le=_MAX_AMOUNT, description="The cost of an hour of work.")
    years: float = Field(
        default=3,
        ge=0.001,
        le=_MAX_AMOUNT,
        description="The number of years over which the starting expenditure is spread.",
    )
    disasters_per_year: float = Field(
        default=0.05,
        ge=0,
        le=_MAX_AMOUNT,
        description="How often a year the primary's site is lost: 0.05 is once in twenty years.",
    )
    store_lost_per_year: float = Field(
        default=0.01, ge=0, le=1, description="The probability that a provider loses all data of a store within a year."
    )
    hour_of_downtime: float = Field(
        default=500, ge=0, le=_MAX_AMOUNT, description="The cost of an hour without the application."
    )
    lost_change: float = Field(
        default=5, ge=0, le=_MAX_AMOUNT, description="The cost of one confirmed change that `async` durability loses."
    )
    everything: float = Field(default=500000, ge=0, le=_MAX_AMOUNT, description="The cost of losing all data.")
    notice: Duration = Field(
        default=timedelta(minutes=10),
        description="The time until a person acts, unless a warm standby takes over automatically.",
    )
