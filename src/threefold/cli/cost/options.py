"""The options and the help of `threefold cost`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
)


class CostOptions(KeyOptions, work="run:cost"):
    """Estimate the yearly cost of protection, from measured requests and bytes and a price table.

    The report covers setup, operation and possible disasters. It also shows the cost of other durability, standby,
    provider and retention settings.

    [bold]Examples:[/]

    threefold cost

    threefold cost --rpo 0s --rto 15m

    threefold cost --write-prices prices.toml
    """

    rpo: Annotated[
        str | None,
        typer.Option(
            help="Maximum data loss, for example 0s or 5s. Shows the cheapest protection that meets it.",
            metavar="DURATION",
        ),
    ] = None
    rto: Annotated[
        str | None,
        typer.Option(
            help="Maximum recovery time, for example 5m or 4h. Shows the cheapest protection that meets it.",
            metavar="DURATION",
        ),
    ] = None
    prices: Annotated[Path | None, typer.Option(help="Use your own price table.", metavar="FILE")] = None
    write_prices: Annotated[
        Path | None,
        typer.Option(
            help="Write the included price table to a new file, for you to correct, and exit.", metavar="FILE"
        ),
    ] = None
