"""`threefold cost`: estimates the yearly cost of protection from measured traffic and a price table."""

from __future__ import annotations

from pathlib import Path

from threefold.cli.cost import view as cost_words
from threefold.cli.cost.options import CostOptions
from threefold.cli.shared.common import seconds_of
from threefold.cli.shared.output import Output
from threefold.features.cost.measuring import measure_cost
from threefold.features.cost.objectives import Objectives
from threefold.features.cost.price_table import prices_of, providers_of, shipped_prices
from threefold.features.cost.report import facts
from threefold.kernel.errors import BadInput


async def cost(given: CostOptions) -> None:
    output = given.output
    if given.write_prices is not None:
        _write_prices(given.write_prices, output)
        return
    prices = prices_of(given.settings, given.prices)
    rpo = None if given.rpo is None else seconds_of("--rpo", given.rpo)
    rto = None if given.rto is None else seconds_of("--rto", given.rto)
    providers_of(given.settings, prices)  # a missing provider is reported before the stores are opened
    async with given.open("cost") as parts:
        report = await measure_cost(parts, prices, Objectives(rpo, rto))
    if report is None:
        output.result({"measured": False, "seconds": 0.0}, cost_words.NOTHING)
        return
    output.result(facts(report), *cost_words.human(report))


def _write_prices(path: Path, output: Output) -> None:
    try:
        with path.open("x") as file:
            file.write(shipped_prices())
    except FileExistsError:
        raise BadInput(f"{path} already exists", hint="give the name of a new file") from None
    except OSError as error:
        raise BadInput(f"cannot write {path}: {(error.strerror or 'unknown reason').lower()}") from None
    output.result(
        {"written": path},
        f"{path} is written. Correct its prices and its date. Then use it with --prices {path}, or set \\[cost] "
        "prices in threefold.toml.",
    )
