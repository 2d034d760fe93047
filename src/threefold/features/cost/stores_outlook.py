"""Predicts the delay and the price of the chosen stores, and finds a better choice if either is high.

It sends no request: host/init/for_database/store_trial.py measures, and bill_forecast.py has the prices' rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from threefold.features.cost.bill_forecast import DatabaseActivity, Forecast, PlannedStore, forecast
from threefold.features.cost.measurements import DAY_S
from threefold.features.cost.model import kept_days_of
from threefold.features.cost.price_table import prices_of, providers_of
from threefold.features.cost.prices import OWN, Prices
from threefold.host.init.for_database.store_trial import Trial
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import milliseconds, together
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import places_of
from threefold.upkeep.prune.prune_wiring import policy_of

_HIGH_DELAY_S: Final = 0.1
_HIGH_SAVING: Final = 100.0  # a year, in the currency of the shipped prices

Plan = Mapping[str, PlannedStore]


@dataclass(frozen=True, slots=True)
class StoresOutlook:
    """What the stores will mean. ``delay_s`` is None if fewer than two have passed, and ``advice`` has sentences."""

    plan: Plan
    bill: Forecast
    currency: str
    delay_s: float | None
    advice: list[str]


def outlook_of(settings: Settings, trial: Trial) -> StoresOutlook:
    """Apply the price table to the measurements of a new folder."""
    prices = prices_of(settings)
    plan = dict(_planned(settings, trial, prices))
    work = DatabaseActivity(trial.activity.commits_s, trial.activity.wal_bytes_s * DAY_S, trial.database_bytes)
    bill_of = partial(forecast, work=work, retention=policy_of(settings))
    bill = bill_of(plan)
    times = {name: each.latency_s for name, each in plan.items() if each.latency_s is not None}
    delay_s = max(times.values()) if len(times) == QUORUM else bill.wait_s
    advice = [*_faster_choice(plan, times, delay_s), *_cheaper_choice(plan, bill_of, prices)]
    return StoresOutlook(plan, bill, prices.currency, delay_s, advice)


def _planned(settings: Settings, trial: Trial, prices: Prices) -> Iterator[tuple[str, PlannedStore]]:
    providers = providers_of(settings, prices)
    places = places_of(settings.store)
    # A bucket with versions has a period, and bills for it, even if this key could shorten it.
    kept_days = {each.store: kept_days_of(each) for each in trial.keeping if each.keeps or each.expires is not None}
    for store in settings.store:
        provider = providers[store.name]
        if store.is_served_here:
            provider = replace(provider, machine=0.0)
        tested = trial.stores[store.name]
        latency_s = None if tested.problem else tested.write_s
        yield store.name, PlannedStore(provider, places[store.name], latency_s, kept_days.get(store.name, 0.0))


def _faster_choice(plan: Plan, times: Mapping[str, float], delay_s: float | None) -> Iterator[str]:
    """Name the fewest stores to replace so that two are fast. A failed store is to be corrected first."""
    if delay_s is None or len(times) < len(plan):
        return
    slow = sorted((name for name in times if times[name] > _HIGH_DELAY_S), key=times.__getitem__)
    if not (surplus := sorted(slow[1:])):
        return
    named = together([f"{name} ({milliseconds(times[name])})" for name in surplus])
    better = "a store" if len(surplus) == 1 else "stores"
    where = "on a faster disk" if all(plan[name].at_site for name in surplus) else "in a nearer region"
    yield f"Saves will be slow, because each waits for two stores. Better: instead of {named}, {better} {where}."


def _cheaper_choice(plan: Plan, bill_of: Callable[[Plan], Forecast], prices: Prices) -> Iterator[str]:
    """Replace the stores that charge by rented servers, or all but one of them, and name the cheapest result."""
    charging = [name for name, each in plan.items() if each.provider.put]
    choices = [*([name for name in charging if name != kept] for kept in charging), charging]

    def total(replaced: list[str]) -> float:
        rented = {name: replace(plan[name], provider=prices.providers[OWN], at_site=False) for name in replaced}
        return bill_of({**plan, **rented}).total

    best = min(choices, key=total)
    if total([]) - total(best) < _HIGH_SAVING:
        return
    requests = sum(each.requests for each in bill_of(plan).stores.values())
    servers = "a rented server" if len(best) == 1 else "rented servers"
    yield (
        f"Requests alone will cost {requests:,.0f} {prices.currency} a year. Better: instead of {together(best)}, "
        f"{servers} with SFTP, where requests are free. A year then costs about {total(best):,.0f} {prices.currency}, "
        f"if a server costs {prices.providers[OWN].machine:g} a month."
    )
