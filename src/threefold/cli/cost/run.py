"""`threefold cost`: estimates the yearly cost of protection from measured traffic and a price table.

The text is for terminals of 80 columns.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from rich.markup import escape
from rich.table import Table
from rich.text import Text

from threefold.cli.cost.options import CostOptions
from threefold.cli.shared.common import seconds_of
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import table
from threefold.features.cost.cost_report import CONFIGURED, CostReport, compared_store, facts
from threefold.features.cost.measurements import YEAR_S, YearlyTraffic
from threefold.features.cost.measuring import measure_cost
from threefold.features.cost.model import lost_changes, requests_cost, total
from threefold.features.cost.objectives import Objectives, PricedPlan, cheapest
from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import duration, size
from threefold.kernel.output.words import duration as short
from threefold.settings.price_table import prices_of, providers_of, shipped_prices
from threefold.storage.traffic.prices import money

NOTHING: Final = (
    "Nothing was measured yet. `threefold protect` (or `threefold up`) counts requests\n"
    "and bytes. An estimate is possible after an hour, and reliable after a day.\n"
    "To check the prices first: threefold cost --write-prices FILE"
)
_MAX_PURPOSES: Final = 9
_OBJECTIVES_HINT: Final = "To find the cheapest plan for an objective: threefold cost --rpo 0s --rto 15m"


def _report_lines(report: CostReport) -> list[Table | str | Text]:
    if report.measured.missing_s:
        return [Text.from_markup(each) for each in _too_little_measured(report)]
    lines: list[Table | str | Text] = [
        *_heading(report),
        _yearly_costs(report),
        "",
        _purposes(report),
        *_bundles(report),
    ]
    lines += ["", *_protection_options(report), "", _providers(report), "", _retentions(report), _old_log(report)]
    lines += ["", *_cheapest_plan(report)] if report.has_objectives else ["", _OBJECTIVES_HINT]
    # Rich wraps a Text between words. A plain string would be wrapped by the terminal, even inside a word.
    return [Text.from_markup(each) if isinstance(each, str) else each for each in [*lines, "", *_assumptions(report)]]


def _too_little_measured(report: CostReport) -> list[str]:
    """Shown in place of the report: yearly costs calculated from minutes of traffic would be meaningless."""
    counted, missing = duration(report.measured.seconds), duration(report.measured.missing_s)
    problem = f"[yellow]Not enough measured yet:[/] traffic was counted for {counted}; an estimate needs an hour."
    hint = f"Keep `threefold protect` (or `threefold up`) running for another {missing}, and run this command again."
    prices_hint = "The estimate is reliable after a day.\nTo check the prices first: threefold cost --write-prices FILE"
    return [problem, hint, prices_hint, *(f"[yellow]{escape(note)}[/]" for note in report.notes)]


def _heading(report: CostReport) -> list[str]:
    measured, prices = report.measured, report.prices
    lines = [
        f"[bold]What protection costs a year, in {escape(prices.currency)}[/]",
        f"Traffic measured for {duration(measured.seconds)}; prices as of {prices.dated}"
        + (f",\n{escape(prices.note)}." if prices.note else "."),
    ]
    if not measured.enough:
        lines.append(
            "[yellow]Less than a day was measured, so yearly figures can be far off. Run this again tomorrow.[/]"
        )
    return lines + [f"[yellow]{escape(note)}[/]" for note in report.notes]


def _rows(title: str, *headers: str, money_at: Iterable[int] = ()) -> Table:
    made = table(*headers, title=title)
    made.width = None
    for place, column in enumerate(made.columns):
        column.no_wrap = place != len(made.columns) - 1 or place in money_at
        if place in money_at:
            column.justify = "right"
    return made


def _yearly_costs(report: CostReport) -> Table:
    costs, assumed = report.costs, report.assumed
    machines = f"the protection service, {money(report.prices.draas)} a month"
    if report.plan.standby == "warm":
        machines += f"; the warm standby, {money(report.prices.standby)}"
    providers = ", ".join(
        f"{name} {'unknown' if at.is_guessed else at.key}"
        for name, at in zip(report.plan.stores, report.plan.providers, strict=True)
    )
    retained = report.retentions[CONFIGURED][0]
    flow = _total_flow(report)
    rows = _rows("", "", "a year", "for", money_at=(1,))
    work = f"{assumed.setup_hours:g} h of work at {money(assumed.hour_of_work)}, spread over {assumed.years:g} years"
    rows.add_row("[bold]Starting[/]", f"[bold]{money(costs.starting)}[/]", work)
    rows.add_row("[bold]Running[/]", f"[bold]{money(costs.running)}[/]", escape(providers))
    rows.add_row("  processing", money(costs.processing), machines)
    stored = f"{size(retained.bytes)} on each store, once old snapshots expire"
    if kept := [f"{size(each)} on {store}" for store, each in report.kept.items()]:
        stored += f"; kept after deletion: {', '.join(kept)}"
    rows.add_row("  storage", money(costs.storage), stored)
    rows.add_row(
        "  requests",
        money(costs.requests),
        f"{_count(flow.put)} puts, {_count(flow.get)} gets, {_count(flow.list)} lists",
    )
    rows.add_row(
        "  transfer", money(costs.transfer), f"{size(flow.bytes_out)} to the stores, {size(flow.bytes_in)} back"
    )
    rows.add_row("[bold]Possible disasters[/]", f"[bold]{money(costs.disasters)}[/]",
                 f"expected, at {assumed.disasters_per_year:g} a year")  # fmt: skip
    rto = report.rtos[report.plan.standby]
    downtime = (
        f"RTO {short(rto.seconds)}" if rto.seconds is not None else "the RTO is unknown, so downtime is not included"
    )
    rows.add_row("  recovered", money(costs.recovered), f"{downtime}; {_data_loss(report)}")
    rows.add_row("  irrecoverable", money(costs.irrecoverable), "the primary and two of the three stores fail together")
    rows.add_section()
    rows.add_row("[bold]Total[/]", f"[bold]{money(costs.total)}[/]", "")
    return rows


def _data_loss(report: CostReport) -> str:
    if not report.plan.rpo_s:
        return "no confirmed save is lost"
    lost = lost_changes(report.measured, report.plan)
    return f"the last {short(report.plan.rpo_s)} may be lost, at least {money(lost)} changes"


def _total_flow(report: CostReport) -> YearlyTraffic:
    return total({f"{store} {purpose}": flow for store, purposes in report.measured.flows.items()
                  for purpose, flow in purposes.items()})  # fmt: skip


def _count(number: float) -> str:
    """Format a count briefly: ``950``, ``12 k``, ``3.4 million``."""
    for threshold, unit in ((1e9, "billion"), (1e6, "million"), (1e3, "k")):
        if number >= threshold:
            value = number / threshold
            return f"{value:.1f} {unit}" if value < 10 else f"{value:.0f} {unit}"
    return f"{number:.0f}"


def _purposes(report: CostReport) -> Table:
    """What the requests are for, over all stores."""
    by_purpose: dict[str, tuple[YearlyTraffic, float]] = {}
    providers = dict(zip(report.plan.stores, report.plan.providers, strict=True))
    for store, purposes in report.measured.flows.items():
        provider = providers[store]
        for purpose, flow in purposes.items():
            flow_before, cost = by_purpose.get(purpose, (YearlyTraffic(), 0.0))
            by_purpose[purpose] = (flow_before.plus(flow), cost + requests_cost(flow, provider))
    rows = _rows("Requests by purpose (all stores, per day)", "purpose", "puts", "gets", "lists", "sent", "read",
                 "a year", money_at=(1, 2, 3, 4, 5, 6))  # fmt: skip
    most_expensive = sorted(by_purpose.items(), key=lambda each: (-each[1][1], -each[1][0].put))
    for purpose, (flow, cost) in most_expensive[:_MAX_PURPOSES]:
        day = flow.times(86400 / YEAR_S)
        rows.add_row(
            purpose,
            _count(day.put),
            _count(day.get),
            _count(day.list),
            size(day.bytes_out),
            size(day.bytes_in),
            money(cost),
        )
    return rows


def _bundles(report: CostReport) -> list[str]:
    """Say which store is spared most writes, or why none is."""
    if report.lagging:
        return [f"{report.lagging} charges for requests, and gets its copy of the log in bundles."]
    if held := ", ".join(report.held_by_site):
        return [f"Each entry of the log is a paid write to {held}: no store may lag behind the one at the site."]
    return []


def _protection_options(report: CostReport) -> list[Table | str]:
    rows = _rows("Durability and standby, with your stores", "", "running", "disasters", "total", "RPO",
                 "RTO", money_at=(1, 2, 3, 4, 5))  # fmt: skip
    known = [name for name in report.alternatives if report.rtos[name.rpartition(", ")[2]].seconds is not None]
    cheapest_way = min(known, key=lambda name: report.alternatives[name].total, default="")
    for name, each in report.alternatives.items():
        durability, standby = name.split(", ")
        rto = report.rtos[standby].seconds
        configured = " (yours)" if (durability, standby) == (report.plan.durability, report.plan.standby) else ""
        colour = "[green]" if name == cheapest_way else ""
        rows.add_row(
            f"{colour}{name}{configured}", money(each.running), money(each.disasters), f"{colour}{money(each.total)}",
            "0" if durability == "sync" else short(report.plan.lag_s), short(rto) if rto is not None else "?",
        )  # fmt: skip
    why = [f"RTO {standby}: {escape(rto.why)}." for standby, rto in report.rtos.items()]
    limits = [] if report.measured.warm else ["The requests of a warm standby are estimated: none was measured."]
    if len(known) < len(report.alternatives):
        limits.append("If the RTO is unknown, downtime is not included, and the total is too low.")
    commits_s = report.measured.commits_s
    if commits_s is not None:
        limits.append(f"Sync is priced for {commits_s:,.2f} saves a second, by the primary's statistics.")
    elif report.plan.durability == "async":
        limits.append("The rate of saves is unknown, so sync can cost much more, and async can lose more changes.")
    else:
        limits.append("The changes that async can lose are a lower bound: several changes can share a log entry.")
    return [rows, *why, *limits, "Async needs fewer writes, unless the application sets synchronous_commit = on."]


def _providers(report: CostReport) -> Table:
    rows = _rows(f"{compared_store(report.plan)} at each provider, with your traffic", "provider", "storage",
                 "requests", "transfer", "machine", "total", "", money_at=(1, 2, 3, 4, 5))  # fmt: skip
    configured = {each.key for each in report.plan.providers if not each.is_guessed}
    for key, (provider, each) in sorted(report.providers.items(), key=lambda item: item[1][1].running):
        note = "yours" if key in configured else "" if provider.may_vote else "test first"
        rows.add_row(key, money(each.storage), money(each.requests), money(each.transfer), money(each.processing),
                     money(each.running), note)  # fmt: skip
    rows.caption = "test first: may lack features that a voting store needs; `threefold check` tests them."
    rows.caption_justify = "left"
    return rows


def _retentions(report: CostReport) -> Table:
    rows = _rows("Retention", "", "snapshots", "log", "on each store", "storage a year", money_at=(1, 2, 3, 4))
    for name, (kept, each) in report.retentions.items():
        rows.add_row(
            "yours" if name == CONFIGURED else name,
            str(kept.snapshots),
            f"{kept.wal_days:.0f} d",
            size(kept.bytes),
            money(each.storage),
        )
    return rows


def _old_log(report: CostReport) -> str:
    """Say whether the log between old copies is kept, and what giving it up would save."""
    if not report.plan.retention.log_between_copies:
        return "Older copies are single moments, without the log between them."
    kept = "The log is kept from the oldest daily, weekly or monthly snapshot on."
    saved_bytes, saved_money = report.saving_without_log
    if saved_bytes < 1:
        return kept
    return escape(
        f"{kept} With [system] log_between_copies = false, copies from before pitr become single moments. That would "
        f"save {size(saved_bytes)} on each store, and {money(saved_money)} {report.prices.currency} a year."
    )


def _cheapest_plan(report: CostReport) -> list[Table | str]:
    goal = report.objectives
    objectives = " and ".join(
        f"{name} {short(value)}" for name, value in (("RPO", goal.rpo_s), ("RTO", goal.rto_s)) if value is not None
    )
    best = cheapest(report.considered)
    if best is None:
        lines: list[Table | str] = [f"[red]No plan meets {objectives}.[/]"]
    else:
        lines = [
            (
                f"[bold green]The cheapest plan that meets {objectives}:[/] {best.choice.durability}, "
                f"{best.choice.standby} standby, on {_provider_names(best)}: {money(best.costs.total)} a year."
            )
        ]
    cheaper = [each for each in report.considered if each.misses and (best is None or _is_cheaper(each, best))]
    if cheaper:
        lines.append("Cheaper plans that do not meet it:" if best else "Available plans:")
        lines += [
            f"  {money(each.costs.total)}: {each.choice.durability}, {each.choice.standby}, {_provider_names(each)}: "
            f"{'; '.join(each.misses)}"
            for each in cheaper
        ]
    elif best is not None:
        lines.append("No plan is cheaper.")
    return lines


def _is_cheaper(each: PricedPlan, best: PricedPlan) -> bool:
    return each.costs.total < best.costs.total


def _provider_names(each: PricedPlan) -> str:
    return ", ".join(provider.key for provider in each.choice.providers)


def _assumptions(report: CostReport) -> list[str]:
    own = report.assumed
    growth = report.measured.growth
    entries = _count(report.measured.entries * 86400 / YEAR_S)
    assumed = (
        "[bold]Assumed, not measured[/] ([dim]set your own in \\[cost] of threefold.toml[/]): "
        f"{own.disasters_per_year:g} disasters a year; an hour of downtime {money(own.hour_of_downtime)}; "
        f"a lost change {money(own.lost_change)}; the loss of all data {money(own.everything)}; "
        f"a provider loses its data with a probability of {own.store_lost_per_year:g} a year."
    )
    measured = (
        f"[bold]Measured:[/] the first snapshot {size(growth.base)}, each further one {size(growth.delta)}, "
        f"one every {duration(growth.interval_days * 86400)}; {size(growth.wal_day)} of log a day in {entries} entries."
    )
    if growth.files:
        measured += f" Files take {size(growth.files)} on each store; their future growth is not included."
    return [assumed, measured]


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
        output.result({"measured": False, "seconds": 0.0}, NOTHING)
        return
    output.result(facts(report), *_report_lines(report))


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
